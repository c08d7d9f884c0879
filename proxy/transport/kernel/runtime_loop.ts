/**
 * Finds the descriptor on which Bun's event loop waits.
 *
 * Bun has no function for this. The descriptor is found as the epoll instance that watches a socket of
 * this thread, in /proc/self/fdinfo (proc(5)).
 */
import { readdirSync, readFileSync, readlinkSync } from "node:fs";
import { closeDescriptor, socketPair } from "./pair.ts";

export async function runtimeDescriptor(): Promise<number> {
  const [watched, peer] = socketPair();
  const options = { fd: watched, socket: { data() {} } };
  const socket = await Bun.connect(options as unknown as Bun.UnixSocketOptions<undefined>);
  const descriptor = epollDescriptors().find((candidate) => watches(candidate, watched));
  socket.terminate();
  closeDescriptor(peer);
  if (descriptor === undefined) throw new Error("could not find the runtime's epoll descriptor");
  return descriptor;
}

function epollDescriptors(): readonly number[] {
  return readdirSync("/proc/self/fd")
    .filter((name) => linkOf(name) === "anon_inode:[eventpoll]")
    .map(Number);
}

/** The list includes the descriptor for reading the directory, which is closed now. */
function linkOf(name: string): string | undefined {
  try {
    return readlinkSync(`/proc/self/fd/${name}`);
  } catch {
    return undefined;
  }
}

function watches(epoll: number, descriptor: number): boolean {
  const lines = readFileSync(`/proc/self/fdinfo/${epoll}`, "utf8").split("\n");
  return lines.some((line) => /^tfd:\s+(\d+) /.exec(line)?.[1] === String(descriptor));
}
