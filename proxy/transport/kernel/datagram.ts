/** The system calls behind sd_notify(3). */
import { AF_UNIX, MSG_NOSIGNAL, SOCK_CLOEXEC, SOCK_DGRAM } from "./layout.ts";
import { addressOf, errno, errorOf, libc } from "./libc.ts";
import { encodeSockaddr } from "./sockaddr.ts";

const CLOCK_MONOTONIC = 1;

/** Not `process.hrtime()`, which counts from the start of the process in Bun. */
export function monotonicUs(): bigint {
  const timespec = new Uint8Array(16);
  libc().clock_gettime(CLOCK_MONOTONIC, addressOf(timespec));
  const [seconds = 0n, nanoseconds = 0n] = new BigInt64Array(timespec.buffer);
  return seconds * 1_000_000n + nanoseconds / 1000n;
}

/** Sends one message. A path that begins with `@` is a name in the abstract namespace. Throws the system's error. */
export function sendDatagram(path: string, text: string): void {
  const descriptor = libc().socket(AF_UNIX, SOCK_DGRAM | SOCK_CLOEXEC, 0);
  if (descriptor < 0) throw errorOf(errno(), "socket");
  try {
    const bytes = encodeSockaddr({ kind: "unix", path });
    const isAbstract = path.startsWith("@");
    if (isAbstract) bytes[2] = 0;
    const length = bytes.length - (isAbstract ? 1 : 0); // abstract names are not NUL-terminated
    if (libc().connect(descriptor, addressOf(bytes), length) !== 0) {
      throw errorOf(errno(), `connect to ${path}`);
    }
    const message = new TextEncoder().encode(text);
    const sent = libc().send(descriptor, addressOf(message), message.length, MSG_NOSIGNAL);
    if (sent < 0) throw errorOf(errno(), `send to ${path}`);
  } finally {
    libc().close(descriptor);
  }
}
