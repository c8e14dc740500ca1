"""The tables of the projection. Those whose names begin with an underscore are not documented.

A path is stored once per directory, so `files` and `directories` are views. Directories are numbered breadth-first from
ROOT_ID, so a parent's number is lower than its children's.
"""

from typing import Final

ROOT_ID: Final = 1
INTEGER_MAX: Final = (1 << 63) - 1

SCHEMA: Final = """
CREATE TABLE _directories (
    id INTEGER PRIMARY KEY, parent INTEGER, inode INTEGER, depth INTEGER, uid INTEGER, gid INTEGER, protection TEXT,
    files INTEGER DEFAULT 0, directories INTEGER DEFAULT 0, size INTEGER DEFAULT 0, allocated INTEGER DEFAULT 0,
    entries INTEGER, name TEXT, path TEXT
);
CREATE TABLE _entries (
    parent INTEGER, name TEXT, extension TEXT, type TEXT, size INTEGER, allocated INTEGER, uid INTEGER, gid INTEGER,
    mode INTEGER, links INTEGER, inode INTEGER, atime INTEGER, mtime INTEGER, ctime INTEGER, protection TEXT
);
CREATE VIEW files AS
    SELECT CAST(iif(d.depth, d.path, '') || '/' || e.name AS TEXT) AS path, d.path AS directory, e.name, e.extension,
        e.type, e.size, e.allocated, e.uid, e.gid, e.mode, e.links, e.inode, e.atime, e.mtime, e.ctime, e.protection
    FROM _entries e CROSS JOIN _directories d ON d.id = e.parent;
CREATE VIEW directories AS
    SELECT d.path, p.path AS parent, d.name, d.depth, d.entries, d.files, d.directories, d.size, d.allocated,
        d.uid, d.gid, d.inode, d.protection
    FROM _directories d LEFT JOIN _directories p ON p.id = d.parent;
CREATE TABLE segments (id TEXT, protection TEXT, wanted TEXT, length INTEGER, stored INTEGER, live INTEGER);
CREATE TABLE shards (segment TEXT, position INTEGER, brick INTEGER);
CREATE TABLE bricks (
    id INTEGER, node INTEGER, domain TEXT, weight REAL, standing TEXT, path TEXT, state TEXT, total INTEGER,
    free INTEGER
);
CREATE TABLE nodes (
    id INTEGER, name TEXT, address TEXT, region TEXT, zone TEXT, rack TEXT, standing TEXT, witness INTEGER,
    joined INTEGER
);
CREATE TABLE snapshots (id INTEGER, name TEXT, series TEXT, created INTEGER, expires INTEGER, inodes INTEGER);
CREATE TABLE backups (
    id TEXT, created INTEGER, target TEXT, inodes INTEGER, data_bytes INTEGER, sent_bytes INTEGER, signer TEXT
);
CREATE TABLE audit (
    seq INTEGER PRIMARY KEY, time INTEGER, kind TEXT, action TEXT, outcome TEXT, user TEXT, source TEXT, via TEXT,
    path TEXT, detail TEXT
);
"""
TABLES: Final = ("files", "directories", "segments", "shards", "bricks", "nodes", "snapshots", "backups", "audit")
READABLE: Final = frozenset({*TABLES, "_directories", "_entries", "sqlite_master", "sqlite_schema"})

# A directory, then its subdirectories from the largest.
USAGE_QUERY: Final = """
SELECT path, allocated, size, files, directories FROM directories WHERE path = ?1 OR parent = ?1
ORDER BY depth, allocated DESC, size DESC, files DESC, path LIMIT ?2
"""
