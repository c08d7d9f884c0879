/** File access of run_as_user, as seen by root before it switches to that user. */
import {
  closeSync,
  constants,
  fchownSync,
  fstatSync,
  openSync,
  type Stats,
  statSync,
} from "node:fs";
import { basename, dirname } from "node:path";

type Owner = { readonly uid: number; readonly gid: number };

const { O_DIRECTORY, O_NOFOLLOW, O_NONBLOCK, O_RDONLY, S_IWGRP, S_IWOTH, S_IWUSR } = constants;

/** Ignores ACLs. The user has no supplementary groups. */
function isWritable({ uid, gid, mode }: Stats, user: Owner): boolean {
  if (user.uid === 0) return true;
  if (uid === user.uid) return (mode & S_IWUSR) !== 0;
  return (mode & (gid === user.gid ? S_IWGRP : S_IWOTH)) !== 0;
}

/** The user controls the directory, so a link there must not give it another file of root. */
const isTransferable = (directory: Stats, file: Stats, user: Owner): boolean =>
  (directory.uid === user.uid || directory.gid === user.gid) &&
  isWritable(directory, user) &&
  file.isFile() &&
  file.uid === 0 &&
  file.nlink === 1;

/** Gives the user a file that an earlier start as root left in one of the user's directories. */
export function transferOwnership(path: string, user: Owner): void {
  withTransferableFile(path, user, (fd) => fchownSync(fd, user.uid, user.gid));
}

/** Whether the user can write to `path` after `transferOwnership`. */
export const canWrite = (path: string, user: Owner): boolean =>
  isWritable(statSync(path), user) || withTransferableFile(path, user, () => {});

/** Works on descriptors, since the user could replace either name after it was checked. */
function withTransferableFile(path: string, user: Owner, action: (fd: number) => void): boolean {
  const descriptors: number[] = [];
  const open = (name: string, flags: number) => {
    const fd = openSync(name, O_RDONLY | flags);
    descriptors.push(fd);
    return fd;
  };
  try {
    const directory = open(dirname(path), O_DIRECTORY);
    const file = open(`/proc/self/fd/${directory}/${basename(path)}`, O_NOFOLLOW | O_NONBLOCK);
    if (!isTransferable(fstatSync(directory), fstatSync(file), user)) return false;
    action(file);
    return true;
  } catch {
    return false; // the user's own attempt to open the file reports the error
  } finally {
    for (const fd of descriptors) closeSync(fd);
  }
}
