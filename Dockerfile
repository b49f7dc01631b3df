# A minimal image with the paths, ports and entry point of the official nats image.
#
#   docker build -t ringmesh .
#   docker run -p 4222:4222 -p 8222:8222 ringmesh

FROM rust:1-bookworm AS build
WORKDIR /source
COPY . .
# For `ringmesh -v` and INFO: --build-arg RINGMESH_COMMIT=$(git rev-parse HEAD)
ARG RINGMESH_COMMIT
RUN scripts/build-static /nats-server \
 && scripts/packaging/image-root /nats-server /image \
 && scripts/package --licences /image/usr/share/doc/ringmesh/THIRD-PARTY-LICENSES

FROM scratch
COPY --from=build /image/ /
ENV PATH=/usr/local/bin:/
EXPOSE 4222 6222 8222
USER 1000:1000
ENTRYPOINT ["/nats-server"]
CMD ["--config", "/etc/nats/nats-server.conf"]
