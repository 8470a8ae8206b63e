# The default image is compiled. `--target interpreted` builds a slower one for trying, and needs no compiler.
FROM python:3.14-slim AS base

# Numeric, so that Kubernetes can check runAsNonRoot.
RUN groupadd --gid 10001 cacheservice \
    && useradd --uid 10001 --gid 10001 --no-create-home --home-dir /nonexistent \
        --shell /usr/sbin/nologin cacheservice

COPY deploy/image/requirements.txt /tmp/
RUN python -m venv --without-pip /opt/venv \
    && pip --python /opt/venv/bin/python install --no-cache-dir --only-binary=:all: --require-hashes \
        --requirement /tmp/requirements.txt

# Nobody can write bytecode later. Without it each start, and each `kubectl exec`, compiles the standard library,
# whose bytecode the base image leaves out. pip writes that of the packages which it installs below.
RUN python -m compileall -q -j 0 --invalidation-mode unchecked-hash \
        "$(python -c 'import sysconfig; print(sysconfig.get_path("stdlib"))')" /opt/venv

# A published port is of no use to who listens on the loopback alone.
ENV PATH=/opt/venv/bin:$PATH \
    PYTHONUNBUFFERED=1 \
    PYTHONDONTWRITEBYTECODE=1 \
    CACHESERVICE_LISTEN=[::]:7700

EXPOSE 7700

ENTRYPOINT ["cacheservice"]
CMD ["serve"]


FROM base AS interpreted

COPY . /src
RUN pip --python /opt/venv/bin/python install --no-cache-dir --no-deps /src

USER 10001:10001


# Compiles what each key passes (docs/benchmarks.md#speed).
FROM python:3.14 AS compiler

WORKDIR /src
COPY pyproject.toml .
COPY deploy/wheel deploy/wheel
COPY cacheservice cacheservice
# The README is left empty, so that a change to it does not compile the package again.
RUN touch README.md && HATCH_BUILD_HOOKS_ENABLE=true pip wheel --no-cache-dir --no-deps --wheel-dir /dist .
COPY deploy/image/no_trim.c .
RUN gcc -O2 -shared -fPIC -o /dist/no_trim.so no_trim.c


FROM base

COPY --from=compiler /dist/*.whl /tmp/
RUN pip --python /opt/venv/bin/python install --no-cache-dir --no-deps /tmp/*.whl

# Keeps protobuf from pausing the node (docs/operations/memory.md).
COPY --from=compiler /dist/no_trim.so /opt/venv/lib/
ENV LD_PRELOAD=/opt/venv/lib/no_trim.so

USER 10001:10001
