# A container image of bkctl with all extras. Build it in the project's root directory:
#   docker build -f examples/image/Dockerfile -t bkctl .
# docs/install.md explains how to run it.
FROM python:3.14-slim-trixie AS build
RUN python -m venv /opt/bkctl
COPY pyproject.toml README.md CHANGELOG.md CONTRIBUTING.md LICENSE /src/
COPY docs /src/docs
COPY examples/fleet /src/examples/fleet
COPY examples/nightly /src/examples/nightly
COPY examples/policies /src/examples/policies
COPY examples/read_backup.py /src/examples/read_backup.py
COPY bkctl /src/bkctl
# Install only wheels, because the image has no compiler.
RUN /opt/bkctl/bin/pip install --no-cache-dir --only-binary :all: "/src[s3,azure,dask,cluster,topology,export]" \
    && /opt/bkctl/bin/pip uninstall --yes pip

FROM python:3.14-slim-trixie
COPY --from=build /opt/bkctl /opt/bkctl
COPY examples/nightly/bkctl-nightly.sh /usr/local/bin/
ENV PATH=/opt/bkctl/bin:$PATH
# Run without root privileges. If this user cannot read TiKV's files, pass `--user`.
USER 1000:1000
WORKDIR /tmp
ENTRYPOINT ["bkctl"]
