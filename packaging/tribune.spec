# The RPM. packaging/build defines `tree`, which has the files of the Debian package, and the two versions.
#
# The scriptlets are the maintainer scripts in deb/. RPM passes the number of versions that will be installed
# afterwards, so each scriptlet first translates that to the arguments of dpkg.

Name: tribune
Version: %{package_version}
Release: 1
Summary: Service registry compatible with unmodified Consul clients
License: Apache-2.0
# packaging/build has checked what the binary needs.
AutoReqProv: no
Requires: glibc >= %{glibc_version}
Requires(post): coreutils, shadow-utils
Recommends: ca-certificates

# Package the files as they are. The binary must stay identical to the one whose symbols are published.
%global __os_install_post %{nil}
%global debug_package %{nil}
%global _build_id_links none

%description
Services register through Consul's HTTP API and are health-checked.
Applications discover them through DNS and watch for changes with blocking
queries. Multiple datacenters can be federated into one registry.

%install
cp -a "%{tree}/usr" "%{buildroot}"
# Only Debian's zsh searches the first directory.
mv "%{buildroot}/usr/share/zsh/vendor-completions" "%{buildroot}/usr/share/zsh/site-functions"

# The scriptlet creates /etc/tribune.d. If the package owned it, every upgrade would reset its owner and mode.
%files
/usr/bin/tribune
/usr/lib/systemd/system/*
/usr/share/bash-completion/completions/*
/usr/share/fish/vendor_completions.d/*
/usr/share/zsh/site-functions/*
/usr/share/man/man1/*
/usr/share/doc/tribune

%post
if [ "$1" = 1 ]; then set -- configure; else set -- configure previous; fi
%include %{_sourcedir}/deb/postinst

%preun
if [ "$1" = 0 ]; then set -- remove; else set -- upgrade; fi
%include %{_sourcedir}/deb/prerm

%postun
if [ "$1" = 0 ]; then set -- purge; else set -- upgrade; fi
%include %{_sourcedir}/deb/postrm
