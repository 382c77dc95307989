# An image with the program `funk` and nothing else. From the root of the repository:
#
#   docker build -f deploy/Dockerfile -t funk .
FROM rust:1.95-slim-trixie AS build
RUN apt-get update && apt-get install --yes --no-install-recommends nginx wrk && rustup component add llvm-tools
WORKDIR /source
COPY . .
RUN cli/profiled

# The same release of Debian: the program is linked against its C library.
FROM gcr.io/distroless/cc-debian13
COPY --from=build /source/target/profiled/funk /usr/local/bin/funk
# An unprivileged user: the data directory must be writable for this user.
USER 65532:65532
# Nodes and clients talk over UDP; probes and monitoring over TCP.
EXPOSE 7401/udp 9090/tcp
# SIGTERM makes a node leave. It is process 1, so nothing stands between it and the signal.
ENTRYPOINT ["/usr/local/bin/funk"]
