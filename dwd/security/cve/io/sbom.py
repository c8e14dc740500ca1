"""The CycloneDX bill of materials: the Python packages from cyclonedx-py, extended with the native libraries."""

import json
import sys
import tempfile
from pathlib import Path
from urllib.parse import quote

from dwd.security.cve.core.advisory import normalized
from dwd.security.cve.core.cpe import cpe_name
from dwd.security.cve.io.inventory import read_inventory
from dwd.security.cve.io.native import PRODUCT, native_libraries
from dwd.security.cve.io.tools import failure_of, run_tool
from dwd.system.host.durable_files import file_errors
from dwd.system.host.version import program_version
from dwd.wire.admin.cve import NativeLibrary


def build_sbom(lock: Path | None) -> tuple[str, int]:
    """Return the document for a lock file or this environment, and its number of components. Raises Refusal, Fault."""
    libraries = native_libraries(read_inventory(lock).pins)
    subject = ["environment", sys.executable] if lock is None else ["requirements", str(lock)]
    with file_errors(tempfile.gettempdir()), tempfile.TemporaryDirectory(prefix="dwd-cve-") as scratch:
        done = run_tool("cyclonedx_py", [*subject, "--spec-version=1.6", "--no-validate"], Path(scratch))
    if done.returncode:
        raise failure_of("cyclonedx_py", done)
    try:
        bom = json.loads(done.stdout)
    except ValueError as error:
        raise failure_of("cyclonedx_py", done) from error
    root = {"type": "application", "bom-ref": "product", "name": PRODUCT, "version": program_version()}
    bom.setdefault("metadata", {})["component"] = root
    components = bom.setdefault("components", [])
    owners = {normalized(component["name"]): component["bom-ref"] for component in components}
    graph = {dependency["ref"]: dependency.get("dependsOn", []) for dependency in bom.get("dependencies", ())}
    graph["product"] = [owners[PRODUCT]] if PRODUCT in owners else list(owners.values())
    for library in dict.fromkeys(libraries):
        reference = f"native:{library.package or 'system'}:{library.library}:{library.version}"
        components.append(_component(library, reference))
        graph.setdefault(owners.get(library.package, "product"), []).append(reference)
        graph[reference] = []
    bom["dependencies"] = [{"ref": reference, "dependsOn": needed} for reference, needed in graph.items()]
    return json.dumps(bom, indent=2) + "\n", len(components)


def _component(library: NativeLibrary, reference: str) -> dict[str, object]:
    purl = f"pkg:generic/{quote(library.library.lower())}"
    component: dict[str, object] = {
        "type": "library",
        "bom-ref": reference,
        "name": library.library,
        "purl": f"{purl}@{library.version}" if library.version else purl,
        "properties": [{"name": "dwfs:native:provided-by", "value": library.package or "system"}],
    }
    optional = {"version": library.version, "cpe": cpe_name(library.library, library.version)}
    return component | {key: value for key, value in optional.items() if value}
