"""The pairs of features that an admitted login can have."""

import itertools

from ..coverage import pairs
from .generator import EVENTS
from .plan import (
    AUTHORITIES,
    FILE_CREDENTIALS,
    JWT_CREDENTIALS,
    LISTENERS,
    TLS_MODES,
    TOPOLOGIES,
)

# A login has exactly one feature of each.
DIMENSIONS = (TOPOLOGIES, AUTHORITIES, FILE_CREDENTIALS + JWT_CREDENTIALS, LISTENERS, TLS_MODES)
EXCLUSIONS = {
    "users": (*JWT_CREDENTIALS, "push"),
    "secret": (*JWT_CREDENTIALS, "nkey", "certificate", "callout", "push", "expiry"),
    "single": ("outage",),
    "mqtt": ("cluster", "gateways", "nkey", "jwt"),
    "certificate": ("plain", "tls"),
}

POSSIBLE = pairs(itertools.chain(*DIMENSIONS, EVENTS, ("callout", "sharded"))).difference(
    *map(pairs, DIMENSIONS),
    *(pairs([feature, other]) for feature, others in EXCLUSIONS.items() for other in others),
)
