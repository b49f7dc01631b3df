"""Generated logins: who is admitted, to which account, with which permissions, and for how long.

plan        seed -> topology, authority, listeners and users
generator   seed -> program of logins and events
registry    the users and accounts as the administrator last defined them, and their credentials
config      plan and registry -> server configurations
deployment  the server processes of one implementation
services    what the servers depend on: a callout service, an account server, and a link to cut
peers       a client for each kind of listener
session     executes steps on one deployment, and probes what each connection can do
runner      compares two sessions; `intended` has the documented differences
coverage    the pairs of features that an admitted login can have
"""

from .coverage import POSSIBLE
from .generator import generate
from .intended import INTENDED
from .plan import Plan
from .runner import Runner

__all__ = ["INTENDED", "POSSIBLE", "Plan", "Runner", "generate"]
