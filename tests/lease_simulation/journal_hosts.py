"""A host whose mounts share a journal directory."""

import os
import shutil
import stat
from contextlib import nullcontext
from types import SimpleNamespace
from unittest.mock import patch

from dwd.model.ids import ROOT
from dwd.model.units import GIB
from dwd.servers.mount import rpc
from dwd.servers.mount.services import Origin
from dwd.statemachine.schema.commands import MakeNode
from dwfs import app
from tests.lease_simulation.mounts import EngineMount
from tests.lease_simulation.scenarios import listing
from tests.system_simulation.machine import disks, fuse
from tests.system_simulation.machine.scheduler import sleep, spawn
from tests.unit.fixtures.replicas import Cluster


class JournaledMount(EngineMount):
    """A mount whose worker can be replaced. The kernel's side of a takeover is left out."""

    inherited = None  # the descriptors that the supervisor holds for the next worker
    failed = None  # the inodes whose changes that worker could not apply

    @property
    def journal(self):
        return self.engine.local_journal

    def prepare(self, term):
        self._term = term
        if self.inherited is not None:
            term.descriptors, term.is_resumed = {name: os.dup(kept) for name, kept in self.inherited.items()}, True
            for kept in self.inherited.values():
                os.close(kept)
            app.Takeover, fuse.Session.adopt = self._take_over, lambda *_: None

    def _take_over(self, _term, state, *_):
        async def finish(_operations, unapplied, _nursery):
            self.failed = unapplied

        (mount,) = state.mount.rows().values()
        return SimpleNamespace(mount=mount, while_connecting=lambda *_: nullcontext(), finish=finish)

    def restart(self):
        """Replace the worker, and wait until the new one serves."""
        self.inherited = {name: os.dup(descriptor) for name, descriptor in self._term.descriptors.items()}
        self.kill()
        assert self.try_to_mount()
        return self

    def put(self, name, data, flags=os.O_TRUNC, *, closes=True):
        """Write a file in the mount's root, and return its inode number."""
        return self.call(self._put, name, data, flags, closes)

    async def _put(self, name, data, flags, closes):
        files, namespace, root = self.engine.files, self.engine.namespace, self.engine.root
        if inode := await namespace.lookup(root, name):
            fh = await files.open(inode.number, os.O_WRONLY | flags, privileged=True)
        else:
            inode = await namespace.make(MakeNode(root, name, 0, stat.S_IFREG | 0o644, 0, 0))
            fh = files.created(inode.number, os.O_WRONLY)
        await files.write(fh, inode.size if flags & os.O_APPEND else 0, data)
        if closes:
            await files.flush(fh)
            files.release(fh)
        return inode.number

    def tree(self, directory=ROOT, path=""):
        """Return the contents of each file and directory, by name."""
        return {
            name: self.tree(inode.number, below) if inode.is_directory else self.read_file(below)
            for name, inode in self.call(listing, self.engine, directory).items()
            if (below := f"{path}/{name.decode()}")
        }

    def warm_up(self):
        """Obtain what write-back in the mount's root needs."""
        for _ in range(3 if self.engine.coherence.exclusive else 8):
            self.put(b"warm", b"x")
            self.call(self.engine.namespace.unlink, self.engine.root, b"warm")
            self.call(listing, self.engine, self.engine.root)
            sleep(0.2)
        self.call(self.journal.recorder.checkpoint)
        return self


class Host:
    """A journal directory, and the nodes that its mounts use in turn."""

    def __init__(self, nodes):
        self.cluster, self.mounts = Cluster(nodes), []
        self.node = self.cluster.nodes[0]
        self.directory = disks.Disk(disks.ROOT / "local", GIB, 0.0001).path / "journals"

    def _new_mount(self, **options):
        node = self.cluster.nodes[len(self.mounts) % len(self.cluster.nodes)]
        self.mounts.append(
            JournaledMount(self.cluster, node, **{"journal_dir": self.directory, "atime": False} | options)
        )
        return self.mounts[-1]

    def start(self, **options):
        """Begin to mount."""
        spawn((mount := self._new_mount(**options)).try_to_mount)
        return mount

    def mount(self, scope=None, **options):
        """Return a mount that serves, unless it has refused to."""
        with patch.object(rpc, "Origin", lambda pid: Origin(pid=pid, scope=scope)):
            (mount := self._new_mount(**options)).try_to_mount()
        return mount

    def writer(self, **options):
        return self.mount(**options).warm_up()

    def mount_elsewhere(self):
        return self.mount(journal_dir=self.directory.with_name("elsewhere"))

    def remount(self, mount):
        mount.kill()
        return self.mount()

    def image(self):
        """Return the files as a sync would leave them on the disk."""
        return {path: path.read_bytes() for path in self.directory.iterdir()}

    def restore(self, image):
        for path, data in image.items():
            path.touch(0o600)
            path.write_bytes(data)

    def put_and_cut_power(self, mount):
        """Write a file, which the only node applies but never syncs."""
        node, copies = self.node, {}
        node.call(node.consensus.barrier)
        for disk in (node.data_disk, *node.disks):
            copies[disk] = shutil.copytree(
                disk.path, f"{disk.path}.copy", ignore=shutil.ignore_patterns("*.sock", "*-shm")
            )
            disk.is_hung = True
        spawn(lambda: mount.put(b"file", b"data"))
        sleep(2)
        assert node.state.find_entry(ROOT, b"file")
        node.kill()
        for disk, copy in copies.items():
            disk.replace()
            disk.recover()
            shutil.copytree(copy, disk.path, dirs_exist_ok=True)
        node.start()
        assert node.state.find_entry(ROOT, b"file") is None
