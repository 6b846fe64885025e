# Three images without a shell, a package manager or a C library (see images/rustc-static).
#   docker build -t quorate .                                   the operator
#   docker build -t quorate-server --target quorate-server .    a member; reuses the builder stage of the first command
#   docker build -t etcd:TAG --target etcd .                    the same server in place of etcd's image; images/etcd-tag.sh prints TAG
# `make images` compiles with the cargo of this machine instead, or takes prebuilt binaries (images/build.sh).

# Needs Rust, a C compiler with static glibc, binutils, bash, sed, awk, find, and the public CA certificates.
ARG BUILDER_IMAGE=rust:1.95-bookworm
# `builder`: the context is the source tree. `prebuilt`: it is the output of images/assemble.sh. Then no instruction runs a binary, so any
# machine builds for amd64 and arm64 without emulation.
ARG FILES_FROM=builder

FROM ${BUILDER_IMAGE} AS builder
# The cargo profile. `mixed` builds sooner.
ARG PROFILE=dist
WORKDIR /src
COPY . .
RUN PROFILE=${PROFILE} images/assemble.sh /files

FROM scratch AS prebuilt
COPY . /files/

# buildah 1.28 ignores the default of an ARG when it selects the stages to build.
FROM ${FILES_FROM:-builder} AS files

# A member. Called as etcd, etcdctl or etcdutl it is that program, at the paths of etcd's own image.
FROM scratch AS quorate-server
ARG PROFILE=dist
LABEL org.opencontainers.image.title=quorate-server \
      org.opencontainers.image.description="An etcd-compatible server" \
      org.opencontainers.image.licenses=Apache-2.0 \
      dev.quorate.profile=${PROFILE}
COPY --from=files /files/quorate-server/ /
ENV PATH=/usr/local/bin
USER 65532:65532
WORKDIR /var/lib/etcd
EXPOSE 2379 2380 2381
ENTRYPOINT ["/usr/local/bin/quorate-server"]

# The server for those who run etcd's own image (docs/drop-in.md). Like that image, it runs as root, because kubeadm's keys and existing
# data directories belong to root, and it has no entrypoint, so that a command can start with the name of any of the three programs.
FROM scratch AS etcd
ARG PROFILE=dist
LABEL org.opencontainers.image.title=etcd \
      org.opencontainers.image.description="Quorate's etcd-compatible server, in the layout of etcd's image" \
      org.opencontainers.image.licenses=Apache-2.0 \
      dev.quorate.profile=${PROFILE}
COPY --from=files /files/etcd/ /
ENV PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
USER 0
WORKDIR /var/lib/etcd
EXPOSE 2379 2380
CMD ["/usr/local/bin/etcd"]

# The operator.
FROM scratch AS quorate
ARG PROFILE=dist
LABEL org.opencontainers.image.title=quorate \
      org.opencontainers.image.description="A Kubernetes operator for etcd" \
      org.opencontainers.image.licenses=Apache-2.0 \
      dev.quorate.profile=${PROFILE}
COPY --from=files /files/quorate/ /
USER 65532:65532
ENTRYPOINT ["/usr/local/bin/quorate"]
CMD ["operator"]
