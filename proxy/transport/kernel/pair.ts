/** socketpair(2) and related helpers for child processes. */
import { constants } from "node:os";
import {
  AF_UNIX,
  F_SETFD,
  FD_CLOEXEC,
  O_NONBLOCK,
  PR_SET_PDEATHSIG,
  SOCK_CLOEXEC,
  SOCK_STREAM,
} from "./layout.ts";
import { addressOf, errno, errorOf, libc } from "./libc.ts";

export function socketPair(): readonly [number, number] {
  const pair = new Int32Array(2);
  const flags = SOCK_STREAM | O_NONBLOCK | SOCK_CLOEXEC;
  if (libc().socketpair(AF_UNIX, flags, 0, addressOf(pair)) < 0) {
    throw errorOf(errno(), "socketpair");
  }
  const [one = -1, other = -1] = pair;
  return [one, other];
}

export const closeDescriptor = (descriptor: number): void => void libc().close(descriptor);

export const setCloseOnExec = (descriptor: number): void =>
  void libc().fcntl(descriptor, F_SETFD, FD_CLOEXEC);

/** Has the kernel kill this process when its parent exits. */
export const killOnParentExit = (): void =>
  void libc().prctl(PR_SET_PDEATHSIG, constants.signals.SIGKILL);
