"""The geometry of a DICOM series: which images lie in its main plane, and which share a position.

A stack is a set of parallel slices at different positions. A localizer is an overview image for planning a scan. A
level is a position along the slice normal. One level may have several stations: body regions that lie side by side in
the same plane.
"""

import operator
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from itertools import pairwise
from math import dist

from datavector.data.io.dicom import Plane

MIN_PARALLEL_COSINE = 0.985  # cosine of 10 degrees
MIN_SAME_PLANE_COSINE = 0.5  # cosine of 60 degrees: slices tilted to follow the discs of a spine differ by less
# Among stacks with at least this fraction of the largest one's images, the orientation decides instead of the size, so
# that all studies get the same plane.
SIMILAR_SIZE_FRACTION = 0.75
POSITION_TOLERANCES_MM = (0.5, 0.05, 0.001)  # tried in order: repeated scans shift a little, but thin slices are close
MAX_STATION_OFFSET_MM = 30.0  # between the origins of images that show the same region


def filter_main_plane[Key](planes: Mapping[Key, Plane | None]) -> list[Key]:
    """Drop the images of a series that lie in another plane, such as a localizer. The order is preserved.

    A series without a stack, such as rotating projections, is returned complete. So is one that mostly lacks geometry.
    """
    known_planes = {key: plane for key, plane in planes.items() if plane}
    if 2 * len(known_planes) <= len(planes):
        return list(planes)
    counts = Counter(plane.normal for plane in known_planes.values())
    if len(counts) == 1:
        return list(known_planes)
    parallel = {
        normal: [plane for plane in known_planes.values() if _cosine(normal, plane.normal) >= MIN_PARALLEL_COSINE]
        for normal in counts
    }
    position_counts = {
        normal: len({round(plane.position) for plane in parallel[normal] if plane.normal == normal})
        for normal in counts
    }
    stacks = [
        normal for normal in counts if position_counts[normal] > 1 or 2 * len(parallel[normal]) > len(known_planes)
    ]
    if not stacks:
        return list(planes)
    sizes = {
        normal: sum(counts[other] for other in stacks if _cosine(normal, other) > MIN_SAME_PLANE_COSINE)
        for normal in stacks
    }
    large_stacks = [normal for normal in stacks if sizes[normal] >= SIMILAR_SIZE_FRACTION * max(sizes.values())]
    # Prefer axial (normal along axis 2) to coronal (1) to sagittal (0).
    main = max(large_stacks, key=lambda normal: (dominant_axis(normal), sizes[normal], counts[normal]))
    is_mostly_parallel = 2 * len(parallel[main]) > len(known_planes)

    def belongs(normal: tuple[float, ...]) -> bool:
        is_lone = is_mostly_parallel and len(parallel[normal]) == 1
        return _cosine(main, normal) > MIN_SAME_PLANE_COSINE and not is_lone

    return [key for key, plane in known_planes.items() if belongs(plane.normal)]


def group_by_position[Key](planes: Mapping[Key, Plane | None]) -> list[list[Key]]:
    """Group the images that show the same location. An image without geometry forms its own group."""
    groups = [[key] for key, plane in planes.items() if not plane]
    orientations = defaultdict[tuple[float, ...], dict[Key, Plane]](dict)
    for key, plane in planes.items():
        if plane:
            similar = (normal for normal in orientations if dist(normal, plane.normal) < 0.02)  # normals are rounded
            orientations[next(similar, plane.normal)][key] = plane
    for parallel in orientations.values():
        for level in group_into_levels(parallel):
            stations = defaultdict[tuple[float, ...], list[Key]](list)
            for key in level:
                origin = parallel[key].origin
                stations[
                    next((station for station in stations if dist(station, origin) < MAX_STATION_OFFSET_MM), origin)
                ].append(key)
            groups += stations.values()
    return groups


def group_into_levels[Key](planes: Mapping[Key, Plane]) -> list[list[Key]]:
    """Group parallel images by position, with the widest tolerance that leaves narrow groups far apart."""
    ordered = sorted(planes, key=lambda key: planes[key].position)
    for tolerance in POSITION_TOLERANCES_MM:
        levels = [[ordered[0]]]
        is_well_separated = True
        for previous, current in pairwise(ordered):
            step = planes[current].position - planes[previous].position
            if step > tolerance:
                levels.append([])
            levels[-1].append(current)
            width = planes[current].position - planes[levels[-1][0]].position
            # No group may be wider than the tolerance, and gaps between groups must be at least 4 times as wide.
            is_well_separated &= width <= tolerance and not tolerance < step < 4 * tolerance
        if is_well_separated:
            break
    return levels


def _cosine(first: Sequence[float], second: Sequence[float]) -> float:
    return abs(float(sum(map(operator.mul, first, second, strict=True))))


def dominant_axis(normal: Sequence[float]) -> int:
    return max(range(3), key=lambda axis: abs(normal[axis]))
