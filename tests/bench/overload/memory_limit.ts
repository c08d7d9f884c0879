/** Runs a program under a memory limit, in a new cgroup (v1) below the benchmark's own. */
import { existsSync, mkdirSync, readFileSync, rmdirSync, writeFileSync } from "node:fs";
import { basename, join } from "node:path";
import type { Scope } from "../../cluster/harness/machine.ts";

/**
 * Returns a script that enters the cgroup and executes the program. Moving a running process would
 * not count the memory that it already has.
 */
export function withMemoryLimit(scope: Scope, program: string, limitMb: number): string {
  const parent = /^\d+:memory:(.*)$/m.exec(readFileSync("/proc/self/cgroup", "utf8"))?.[1];
  if (parent === undefined)
    throw new Error("--memory-limit needs the cgroup v1 memory controller; compare the peak RSS");
  const cgroup = join("/sys/fs/cgroup/memory", parent, basename(scope.dir));
  mkdirSync(cgroup);
  // Only an empty cgroup can be removed. The scope's own exit handler stops its processes first.
  process.once("exit", () => rmdirSync(cgroup));
  writeFileSync(join(cgroup, "memory.limit_in_bytes"), `${limitMb}M`);
  const withSwap = join(cgroup, "memory.memsw.limit_in_bytes");
  if (existsSync(withSwap)) writeFileSync(withSwap, `${limitMb}M`);
  const members = join(cgroup, "cgroup.procs");
  scope.chownToOwner(members);
  const script = join(scope.dir, "limited");
  const command = `echo $$ > ${Bun.$.escape(members)} && exec ${Bun.$.escape(program)} "$@"`;
  writeFileSync(script, `#!/bin/sh\n${command}\n`, { mode: 0o755 });
  return script;
}
