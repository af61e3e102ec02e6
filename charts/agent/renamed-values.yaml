# Made by `make values`: by variable, a value's name, its old name, and its default.
DATAVECTOR_AGENT_DATA__KNOWN: {name: data.assessedFindings, old: data.known, default: []}
DATAVECTOR_AGENT_DATA__ONLY: {name: data.filter, old: data.only, default: {}}
DATAVECTOR_AGENT_VISITS__ENABLED: {name: evaluation.enabled, old: visits.enabled, default: true}
DATAVECTOR_AGENT_VISITS__A_DAY: {name: evaluation.maxPerDay, old: visits.aDay, default: 24}
DATAVECTOR_AGENT_VISITS__GUARANTEE: {name: privacy.dpMaxAuroc, old: visits.guarantee, default: 1}
DATAVECTOR_AGENT_VISITS__MOST_LOOKS: {name: privacy.dpMaxQueries, old: visits.mostLooks, default: 4}
DATAVECTOR_AGENT_VISITS__LARGEST_DISTANCE: {name: privacy.maxUpdateNormRatio, old: visits.largestDistance, default: 10}
DATAVECTOR_AGENT_VISITS__SMALLEST_CLASS: {name: privacy.minClassSize, old: visits.smallestClass, default: 5}
DATAVECTOR_AGENT_VISITS__IMAGES_PER_DIRECTION: {name: privacy.minImagesPerDimension, old: visits.imagesPerDirection, default: 8}
DATAVECTOR_AGENT_TRAINING__AGAIN: {name: training.retrain, old: training.again, default: true}
