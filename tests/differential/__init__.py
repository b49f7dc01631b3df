"""A differential test generator with nats-server as the oracle.

plan        seed -> topology, account setup and transport
generator   seed -> program, a list of steps
config      plan -> server configurations, with `credentials` for operator mode and TLS
deployment  the server processes of one implementation
network     a program's clients (`client`), and the barriers between them
session     executes steps on one deployment, with `jetstream` for streams, consumers and KV
normalise   removes what differs from run to run; `intended` has the documented differences
runner      runs two sessions in lockstep, then confirms and shrinks a difference
coverage    counts the pairs of features that ran together
logins      a second kind of program, about who is admitted and who is disconnected
"""
