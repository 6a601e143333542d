# The image of `checkpoint-store`. scripts/kubernetes/README.md says how to build and use it.
FROM rust:1-bookworm AS build
WORKDIR /source
COPY . .
RUN cargo build --release --locked --package checkpoint-store

FROM debian:12-slim
RUN useradd --uid 10000 --user-group --home-dir /data checkpoint-store \
    && install --directory --owner checkpoint-store --group checkpoint-store --mode 700 /data
COPY --from=build /source/target/release/checkpoint-store /usr/local/bin/checkpoint-store
# Numbers, because Kubernetes cannot tell from a name that the user is not root.
USER 10000:10000
WORKDIR /data
ENTRYPOINT ["checkpoint-store"]
CMD ["serve"]
