# One image for the controller and the boards: the program, and an sshd that accepts one key.
FROM rust:1-bookworm AS build
WORKDIR /source
COPY . .
RUN cargo build --release --locked --features flower --bin harness

FROM debian:12-slim
RUN apt-get update \
    && apt-get install --yes --no-install-recommends ansible-core ca-certificates ethtool iproute2 libcap2-bin openssh-client openssh-server \
    && rm -rf /var/lib/apt/lists/* /etc/ssh/ssh_host_* \
    && useradd --create-home --shell /bin/sh pi \
    && mkdir -p /run/sshd
COPY --from=build /source/target/release/harness /usr/local/bin/harness
RUN setcap cap_net_raw,cap_net_admin=ep /usr/local/bin/harness
COPY scripts/docker/board.sh /usr/local/bin/board
CMD ["/usr/local/bin/board"]
