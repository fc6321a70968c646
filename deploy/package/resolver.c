/* Linked into the static binary. Static glibc would load the modules that /etc/nsswitch.conf names, and with them the machine's own
 * glibc, which is safe only if that is the same version. "files" and "dns" are built in since glibc 2.34. */
#include <nss.h>

#if !__GLIBC_PREREQ(2, 34)
#error "the static binary needs glibc 2.34 or later to be built: Debian 12, Ubuntu 22.04"
#endif

__attribute__((constructor)) static void load_no_modules(void) {
    __nss_configure_lookup("hosts", "files dns");
    __nss_configure_lookup("passwd", "files");
}
