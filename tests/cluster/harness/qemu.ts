/** Runs an arm64 pgpool under QEMU's user-mode emulation, without binfmt_misc. */
import { existsSync, mkdirSync, symlinkSync, writeFileSync } from "node:fs";
import { dirname, join } from "node:path";
import { findProgram, type Scope } from "./machine.ts";
import type { Program } from "./pgpool.ts";

const qemu = "qemu-aarch64-static";
/** From Debian's libc6-arm64-cross. */
const sysroot = "/usr/aarch64-linux-gnu";

/** Under emulation, the optimizing compilers cost more CPU than they save in a short test. */
export const baselineJitOnly = {
  BUN_JSC_useDFGJIT: "0",
  BUN_JSC_useBBQJIT: "0",
  BUN_JSC_useOMGJIT: "0",
  BUN_JSC_numberOfGCMarkers: "1",
  BUN_JSC_thresholdForJITAfterWarmUp: "2000",
};

export const canEmulateArm64 = (): boolean =>
  findProgram(qemu) !== undefined && existsSync(join(sysroot, "lib/libc.so.6"));

/**
 * Returns a script that runs `executable` under QEMU, and its workers too.
 *
 * A worker is started by executing /proc/self/exe in the directory "/". QEMU substitutes the path
 * that it was given, and the kernel cannot execute an arm64 file. That path is therefore relative:
 * it resolves to the executable in QEMU's directory, and to this script in "/".
 */
export function emulateArm64(scope: Scope, executable: string): Program {
  const dir = scope.makeDir("qemu");
  const script = join(dir, "pgpool");
  const link = join(dir, script);
  mkdirSync(dirname(link), { recursive: true });
  symlinkSync(executable, link);
  // QEMU's default CPU has pointer authentication, which is slow to emulate.
  const command = `'${findProgram(qemu)}' -cpu cortex-a72 -L ${sysroot} -0 pgpool '.${script}' "$@"`;
  writeFileSync(script, `#!/bin/sh\ncd '${dir}' && exec ${command}\n`, { mode: 0o755 });
  return { kind: "ours", path: script };
}
