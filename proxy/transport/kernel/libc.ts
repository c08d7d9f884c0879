/** FFI bindings for libc's socket calls. The overhead is a few nanoseconds per call. */
import { dlopen, type Pointer, ptr, read, FFIType as T, toArrayBuffer } from "bun:ffi";
import { getSystemErrorMap } from "node:util";
import { systemError } from "../connect_error.ts";
import { type CpuArch, MAP_PRIVATE_ANONYMOUS, PROT_READ_WRITE } from "./layout.ts";

export const cpuArch: CpuArch | undefined =
  process.arch === "x64" || process.arch === "arm64" ? process.arch : undefined;

/** glibc, then musl. */
const names = [
  "libc.so.6",
  process.arch === "arm64" ? "libc.musl-aarch64.so.1" : "libc.musl-x86_64.so.1",
];

const symbols = {
  socket: { args: [T.i32, T.i32, T.i32], returns: T.i32 },
  socketpair: { args: [T.i32, T.i32, T.i32, T.ptr], returns: T.i32 },
  bind: { args: [T.i32, T.ptr, T.u32], returns: T.i32 },
  listen: { args: [T.i32, T.i32], returns: T.i32 },
  accept4: { args: [T.i32, T.ptr, T.ptr, T.i32], returns: T.i32 },
  connect: { args: [T.i32, T.ptr, T.u32], returns: T.i32 },
  getpeername: { args: [T.i32, T.ptr, T.ptr], returns: T.i32 },
  getsockname: { args: [T.i32, T.ptr, T.ptr], returns: T.i32 },
  setsockopt: { args: [T.i32, T.i32, T.i32, T.ptr, T.u32], returns: T.i32 },
  getsockopt: { args: [T.i32, T.i32, T.i32, T.ptr, T.ptr], returns: T.i32 },
  recv: { args: [T.i32, T.ptr, T.u64_fast, T.i32], returns: T.i32 },
  send: { args: [T.i32, T.ptr, T.u64_fast, T.i32], returns: T.i32 },
  sendmsg: { args: [T.i32, T.ptr, T.i32], returns: T.i32 },
  recvmsg: { args: [T.i32, T.ptr, T.i32], returns: T.i32 },
  poll: { args: [T.ptr, T.u64_fast, T.i32], returns: T.i32 },
  shutdown: { args: [T.i32, T.i32], returns: T.i32 },
  fcntl: { args: [T.i32, T.i32, T.i32], returns: T.i32 },
  close: { args: [T.i32], returns: T.i32 },
  clock_gettime: { args: [T.i32, T.ptr], returns: T.i32 },
  prctl: { args: [T.i32, T.u64_fast], returns: T.i32 },
  epoll_create1: { args: [T.i32], returns: T.i32 },
  epoll_ctl: { args: [T.i32, T.i32, T.i32, T.ptr], returns: T.i32 },
  epoll_wait: { args: [T.i32, T.ptr, T.i32, T.i32], returns: T.i32 },
  mmap: { args: [T.ptr, T.u64, T.i32, T.i32, T.i32, T.i64], returns: T.ptr },
  __errno_location: { args: [], returns: T.ptr },
} as const;

/** syscall(2) is variadic, so each signature needs a separate binding. */
const setupSignature = { syscall: { args: [T.i64, T.u32, T.ptr], returns: T.i32 } } as const;
const submitSignature = {
  syscall: { args: [T.i64, T.ptr, T.u64_fast, T.ptr], returns: T.i32 },
} as const;

export type Libc = ReturnType<typeof open>;

function open() {
  const name = names.find(exists);
  if (name === undefined) throw new Error(`none of ${names.join(", ")} can be loaded`);
  return {
    ...dlopen(name, symbols).symbols,
    ioSetup: dlopen(name, setupSignature).symbols.syscall,
    ioSubmit: dlopen(name, submitSignature).symbols.syscall,
  };
}

function exists(name: string): boolean {
  try {
    dlopen(name, { close: symbols.close });
    return true;
  } catch {
    return false;
  }
}

let opened: Libc | undefined;

/** Throws if no supported libc is found. */
export function libc(): Libc {
  opened ??= open();
  return opened;
}

export function errno(): number {
  const at = libc().__errno_location();
  return at === null ? 0 : read.i32(at, 0);
}

const errors = getSystemErrorMap();

/** An error number as an Error whose `code` is its name, such as ECONNREFUSED. */
export function errorOf(number: number, what: string): Error & { readonly code: string } {
  const [code, message] = errors.get(-number) ?? [`E${number}`, `system error ${number}`];
  return systemError(code, `${what}: ${message}`);
}

/** Memory shared with the kernel. It never moves and is never freed. */
export type FixedMemory = { readonly address: Pointer; readonly bytes: Uint8Array<ArrayBuffer> };

export function fixedMemory(size: number): FixedMemory {
  const address = libc().mmap(null, size, PROT_READ_WRITE, MAP_PRIVATE_ANONYMOUS, -1, 0);
  const pointer = Number(address) as Pointer;
  // MAP_FAILED (-1) appears as the highest address.
  if (pointer <= 0 || pointer > Number.MAX_SAFE_INTEGER) throw errorOf(errno(), "mmap");
  return { address: pointer, bytes: new Uint8Array(toArrayBuffer(pointer, 0, size)) };
}

/** Accesses `buffer` before taking the address, because the first access may move the data. */
export function addressOf(view: Int32Array | Uint8Array): Pointer {
  void view.buffer;
  return Number(ptr(view)) as Pointer;
}

/** The 32-bit halves of an address. */
export const lowHalf = (address: number): number => address | 0;
export const highHalf = (address: number): number => (address / 2 ** 32) | 0;
