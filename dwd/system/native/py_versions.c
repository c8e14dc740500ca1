/* The versions of the libraries that this extension uses, for compliance reports and the bill of materials. */
#include "bindings.h"

#include <openssl/crypto.h>
#include <xxhash.h>
#include <zstd.h>

#define DOTTED(major, minor, release) Py_STRINGIFY(major) "." Py_STRINGIFY(minor) "." Py_STRINGIFY(release)

int add_versions(PyObject *module)
{
    /* xxHash is compiled in from its header. The others are shared libraries, which the system may have updated. */
    const char *xxhash = DOTTED(XXH_VERSION_MAJOR, XXH_VERSION_MINOR, XXH_VERSION_RELEASE);
    if (PyModule_AddStringConstant(module, "XXHASH_VERSION", xxhash) < 0 ||
        PyModule_AddStringConstant(module, "ZSTD_VERSION", ZSTD_versionString()) < 0) {
        return -1;
    }
    return PyModule_AddStringConstant(module, "OPENSSL_VERSION", OpenSSL_version(OPENSSL_VERSION));
}
