# shellcheck shell=sh
# FreeBSD's commands for a file system in memory, as far as pjdfstest uses them, with a volume of ours (pjdfstest.py).
# The number of a disk is its size: the smallest is the one that tests fill.

mdconfig() {
    [ "$1" = -d ] || echo "$6"
}

newfs() {
    disk=$(mktemp -d -p "$DISKS") && command mount -t tmpfs -o size=512m memory "$disk"
}

mount() {
    case $1 in
    -ur) command mount -i -o remount,ro "$place" ;;
    -uw) command mount -i -o remount,rw "$place" ;;
    *)
        place=$PWD/$2
        "$PYTHON" -m dwfs mount --data "$disk/data" "$place" >/dev/null || return
        if [ "$1" = /dev/md512k ]; then
            used=$(df -k --output=used "$disk" | tail -n 1)
            command mount -o "remount,size=$((used + RESERVE_KIB + 512))k" "$disk"
        fi
        ;;
    esac
}

umount() {
    "$PYTHON" -m dwfs umount "$place" >/dev/null
    "$PYTHON" -m dwd stop --data "$disk/data" >/dev/null
    command umount "$disk"
}
