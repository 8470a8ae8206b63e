FROM python:3.13 AS build

ENV PIP_DISABLE_PIP_VERSION_CHECK=1 \
    PIP_NO_CACHE_DIR=1 \
    PIP_ROOT_USER_ACTION=ignore

WORKDIR /src
COPY deploy/image/requirements.txt .
RUN python -m venv --without-pip /opt/venv \
    && pip --python /opt/venv/bin/python install --only-binary=:all: --require-hashes --requirement requirements.txt

COPY . .
# With what each key passes compiled (docs/benchmarks/performance.md).
RUN HATCH_BUILD_HOOKS_ENABLE=true pip wheel --no-deps --wheel-dir /dist .
RUN pip --python /opt/venv/bin/python install --no-deps /dist/*.whl
RUN gcc -O2 -shared -fPIC -o /opt/venv/lib/no_trim.so deploy/image/no_trim.c


FROM python:3.13-slim

# Numeric, so that Kubernetes can check runAsNonRoot.
RUN groupadd --gid 10001 cacheservice \
    && useradd --uid 10001 --gid 10001 --no-create-home --home-dir /nonexistent \
        --shell /usr/sbin/nologin cacheservice

# Same path as in the build stage: scripts in a venv hold absolute paths.
COPY --from=build /opt/venv /opt/venv

# Nobody can write bytecode later. Without it each start, and each `kubectl exec`, compiles the standard library,
# whose bytecode the base image leaves out.
RUN python -m compileall -q -j 0 --invalidation-mode unchecked-hash \
        "$(python -c 'import sysconfig; print(sysconfig.get_path("stdlib"))')" /opt/venv

# With huge pages, storing a value of several megabytes takes a fraction of the time: most of it is page faults.
# LD_PRELOAD keeps protobuf from pausing the node (docs/operations/memory.md).
# A published port is of no use to who listens on the loopback alone.
ENV PATH=/opt/venv/bin:$PATH \
    GLIBC_TUNABLES=glibc.malloc.hugetlb=1 \
    LD_PRELOAD=/opt/venv/lib/no_trim.so \
    PYTHONUNBUFFERED=1 \
    PYTHONDONTWRITEBYTECODE=1 \
    CACHESERVICE_LISTEN=[::]:7700

USER 10001:10001

EXPOSE 7700

ENTRYPOINT ["cacheservice"]
CMD ["serve"]
