/* Linked into the static binaries by rustc-static.
 *
 * Static glibc loads the NSS modules that /etc/nsswitch.conf names, such as mdns4_minimal, myhostname or systemd. They need the
 * host's own glibc, and crash beside another version. This selects the sources that are part of the binary. They are also those of
 * kubectl, whose resolver reads /etc/hosts and /etc/resolv.conf.
 */
#include <nss.h>

__attribute__((constructor)) static void use_builtin_sources(void) {
    __nss_configure_lookup("hosts", "files dns");
    __nss_configure_lookup("passwd", "files");
    __nss_configure_lookup("group", "files");
    __nss_configure_lookup("initgroups", "files");
    __nss_configure_lookup("services", "files");
}
