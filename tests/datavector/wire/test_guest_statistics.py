from datavector.wire.names import EvaluationReport
from datavector.wire.v1.exchange_pb2 import GuestSums


def test_guest_report_has_the_same_bytes_with_every_protobuf():
    """Agent and receiver each hash their own serialisation, and a withdrawal names that digest."""
    report = EvaluationReport(version="v", guest=GuestSums(counts=[1, -1], sums=[64], noise=3))
    encoded = bytes.fromhex("0a0176 4a0a 0a020201 12028001 1803")
    assert report.SerializeToString(deterministic=True) == encoded
    with_future_field = encoded + bytes.fromhex("7801")
    assert EvaluationReport.FromString(with_future_field).SerializeToString(deterministic=True) == with_future_field
