name: Debian
description: Runs a command of the checkout as root in a privileged Debian container, because the scripts install Debian's packages.
inputs:
  command:
    description: The command.
    required: true
  cache:
    description: The name of the cache.
    required: true
runs:
  using: composite
  steps:
    - uses: actions/cache@v4
      with:
        path: ${{ runner.temp }}/cache/dependencies-*
        key: ${{ inputs.cache }}-${{ hashFiles('Cargo.lock', 'Cargo.toml', 'rust-toolchain.toml', 'testkit/test-features/Cargo.toml') }}
    - uses: mamba-org/setup-micromamba@v2
      with:
        micromamba-binary-path: ${{ runner.temp }}/bin/micromamba
        init-shell: none
    - shell: bash
      env:
        COMMAND: ${{ inputs.command }}
      run: |
        # All network namespaces share these limits. The defaults are too low for the hosts of the tests.
        sudo sysctl -w net.ipv{4,6}.neigh.default.gc_thresh{2,3}=131072 net.core.netdev_max_backlog=65536 fs.inotify.max_user_instances=8192
        # Some cases need an agent that runs its own WireGuard process. The kernel's WireGuard is tested in User Mode Linux and QEMU.
        echo 'install wireguard /bin/false' | sudo tee /etc/modprobe.d/no-wireguard.conf
        version=$(sed -n 's/^channel = "\(.*\)"/\1/p' rust-toolchain.toml)
        docker run --rm --init --privileged --network host --cgroupns host --volume /tmp --volume /lib/modules:/lib/modules:ro \
          --volume "$PWD:/source" --workdir /source --volume "$RUNNER_TEMP/bin/micromamba:/usr/local/bin/micromamba:ro" \
          --volume "$RUNNER_TEMP/cache:/cache" --env CI_CACHE=/cache --volume "$RUNNER_TEMP/results:/results" --env RESULTS=/results \
          "rust:$version-bookworm" sh -ec "git config --global safe.directory '*'; $COMMAND"
