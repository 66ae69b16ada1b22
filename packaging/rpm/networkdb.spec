# `cargo xtask dist` defines `number` and `tree`. The files are ready, and may be for another architecture.
%global __os_install_post %{nil}
%global debug_package %{nil}
%global _build_id_links none
%global _binary_payload w6.gzdio
%global __requires_exclude_from ^/usr/share/
%global units networkdb-shim.socket networkdb-docker.socket networkdb-wg.socket networkdb-podman.socket networkdb.service

Name: networkdb
Version: %{number}
Release: 1
Summary: Connect containers on many hosts
License: Apache-2.0
Requires: nftables, systemd
Requires(post): systemd, diffutils, grep, sed
Requires(preun): systemd, nftables

%description
Containers of many hosts reach each other by name, also those of Docker,
Podman and containerd. There is no server to run: the hosts find each other
and share what they know.

%install
mkdir -p "%{buildroot}"
cp -a "%{tree}/usr" "%{buildroot}/"
mv "%{buildroot}/usr/share/zsh/vendor-completions" "%{buildroot}/usr/share/zsh/site-functions"

%post
systemd-sysusers networkdb.conf
if [ "$1" = 1 ]; then
    /usr/lib/networkdb/hooks adopt first
    # The agent does not run before `networkdb up` has written its settings.
    systemctl --quiet --no-reload enable %{units}
fi
if systemctl --quiet is-enabled networkdb.service || systemctl --quiet is-active networkdb.service; then
    /usr/lib/networkdb/hooks start systemctl
fi

%preun
if [ "$1" = 0 ]; then
    /usr/lib/networkdb/hooks stop
    systemctl --quiet --no-reload disable %{units} || true
    if [ -e /var/lib/networkdb/agent.json ]; then
        echo "networkdb: this host is still in its cluster. To leave, install this package again, and run: sudo networkdb leave"
    fi
fi

%postun
[ ! -d /run/systemd/system ] || systemctl daemon-reload || true

%files
%defattr(-,root,root,-)
/usr/bin/*
/usr/lib/networkdb
/usr/lib/systemd/system/*
/usr/lib/sysusers.d/*
/usr/libexec/netavark
/usr/share/bash-completion/completions/*
/usr/share/fish/vendor_completions.d/*
/usr/share/zsh/site-functions/*
%doc /usr/share/doc/networkdb
%doc /usr/share/man/man1/*
