/**
 * The constants and structures of the system calls are those of the C headers, on both
 * architectures. The compiler only checks assertions, so no program for another architecture has to
 * run.
 */
import { describe, expect, test } from "bun:test";
import { spawnSync } from "node:child_process";
import { existsSync } from "node:fs";
import * as layout from "../../../../proxy/transport/kernel/layout.ts";

const foreignHeaders = "/usr/aarch64-linux-gnu/include";
const muslHeaders = `/usr/include/${process.arch === "arm64" ? "aarch64" : "x86_64"}-linux-musl`;
const hasCompiler = Bun.which("gcc") !== null && existsSync("/usr/include/linux/aio_abi.h");

const headers = [
  "stddef.h",
  "errno.h",
  "fcntl.h",
  "netinet/in.h",
  "netinet/tcp.h",
  "poll.h",
  "sys/epoll.h",
  "sys/mman.h",
  "sys/prctl.h",
  "sys/socket.h",
  "sys/syscall.h",
  "sys/uio.h",
  "sys/un.h",
  "linux/aio_abi.h",
];

/** What the headers have under two names; all other numbers are called as there. */
const sums: Readonly<Record<string, string>> = {
  PROT_READ_WRITE: "PROT_READ | PROT_WRITE",
  MAP_PRIVATE_ANONYMOUS: "MAP_PRIVATE | MAP_ANONYMOUS",
};

/** Structures in C, with the names that their members have there. */
function structures(processor: layout.CpuArch) {
  return [
    ["struct epoll_event", layout.epollEvent[processor], { data: "data" }],
    [
      "struct iocb",
      layout.iocb,
      {
        data: "aio_data",
        opcode: "aio_lio_opcode",
        descriptor: "aio_fildes",
        address: "aio_buf",
        length: "aio_nbytes",
      },
    ],
    ["struct io_event", layout.ioEvent, { data: "data", result: "res" }],
    [
      "struct msghdr",
      layout.msghdr,
      {
        iov: "msg_iov",
        iovLength: "msg_iovlen",
        control: "msg_control",
        controlLength: "msg_controllen",
      },
    ],
    [
      "struct cmsghdr",
      layout.cmsghdr,
      { length: "cmsg_len", level: "cmsg_level", type: "cmsg_type" },
    ],
    ["struct iovec", layout.iovec, { base: "iov_base", length: "iov_len" }],
  ] as const;
}

function assertionsOf(processor: layout.CpuArch): string[] {
  const equals = [
    ...Object.entries(layout)
      .filter(([, value]) => typeof value === "number")
      .map(([name, value]) => `(${sums[name] ?? name}) == ${value}`),
    `SYS_io_setup == ${layout.aioCalls[processor].setup}`,
    `SYS_io_submit == ${layout.aioCalls[processor].submit}`,
    // Addresses are written by hand, field by field.
    "sizeof(struct sockaddr_in) == 16 && offsetof(struct sockaddr_in, sin_addr) == 4",
    "sizeof(struct sockaddr_in6) == 28 && offsetof(struct sockaddr_in6, sin6_addr) == 8",
    "offsetof(struct sockaddr_in6, sin6_scope_id) == 24",
    "sizeof(struct sockaddr_un) == 110 && offsetof(struct sockaddr_un, sun_path) == 2",
  ];
  for (const [type, places, members] of structures(processor)) {
    const { size, ...offsets }: Readonly<Record<string, number>> = places;
    if (size !== undefined) equals.push(`sizeof(${type}) == ${size}`);
    for (const [ours, theirs] of Object.entries(members)) {
      equals.push(`offsetof(${type}, ${theirs}) == ${offsets[ours]}`);
    }
  }
  return equals;
}

function complaints(equals: readonly string[], options: readonly string[]): string {
  const source = [
    "#define _GNU_SOURCE",
    ...headers.map((header) => `#include <${header}>`),
    ...equals.map((each) => `_Static_assert(${each}, "${each}");`),
  ].join("\n");
  const argv = ["-fsyntax-only", ...options, "-xc", "-"];
  const { stderr } = spawnSync("gcc", argv, { input: source, encoding: "utf8" });
  return stderr;
}

describe.skipIf(!hasCompiler)("constants and structs match the C headers", () => {
  const native = process.arch === "arm64" ? "arm64" : "x64";

  test("of this architecture", () => {
    const equals = assertionsOf(native);
    expect(equals.length).toBeGreaterThan(60);
    expect(complaints(equals, [])).toBe("");
  });

  test("and a mismatch is detected", () => {
    expect(complaints(["AF_INET == 3"], [])).toContain("AF_INET == 3");
  });

  // The kernel's own headers are found after those of musl.
  test.skipIf(!existsSync(muslHeaders))("of musl", () => {
    const options = [`-isystem${muslHeaders}`];
    expect(complaints(assertionsOf(native), options)).toBe("");
    expect(complaints(["__GLIBC__"], options)).toContain("undeclared");
  });

  test.skipIf(!existsSync(foreignHeaders))("of arm64", () => {
    const own = spawnSync("gcc", ["-print-file-name=include"], { encoding: "utf8" }).stdout.trim();
    const options = ["-nostdinc", `-isystem${own}`, `-isystem${foreignHeaders}`];
    options.push("-U__x86_64__", "-D__aarch64__");
    expect(complaints(assertionsOf("arm64"), options)).toBe("");
  });
});
