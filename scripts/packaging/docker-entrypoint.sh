#!/bin/sh
# The entry point of the container image. A container's command is either the server's arguments,
# such as `-js`, or a whole command, such as `nats-server -js` or `sh -c '...'`.
case ${1:--} in
-* | store | migrate | version | help) exec nats-server "$@" ;;
*) exec "$@" ;;
esac
