/** Slow delegate IP commands, mocked by scripts. */
import { expect, test } from "bun:test";
import { existsSync, mkdtempSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import type { Log } from "../../../core/base/ports.ts";
import {
  DelegateIp,
  type EscalationSettings,
  interfaceCommand,
} from "../../../watchdog/host/delegate_ip.ts";
import { eventually } from "../../cluster/harness/machine.ts";
import { runWithFewDescriptors } from "../../without_descriptors.ts";

const log: Log = { enabled: () => false, write: () => {}, as: () => log };

test("an IP removed late by a slow de-escalation is restored", async () => {
  const dir = mkdtempSync(join(tmpdir(), "delegate-ip-"));
  try {
    const [gate, taken, arpings] = [join(dir, "gate"), join(dir, "taken"), join(dir, "arpings")];
    const put = (name: string, body: string) =>
      writeFileSync(join(dir, name), `#!/bin/sh\n${body}\n`, { mode: 0o755 });
    writeFileSync(gate, "");
    put("up", ":");
    put("down", `touch ${taken}`);
    put("ping", ":");
    put("arping", `echo >> ${arpings}; while [ -e ${gate} ]; do sleep 0.01; done`);
    const settings: EscalationSettings = {
      delegate_ip: "192.0.2.1",
      if_cmd_path: dir,
      if_up_cmd: "up $_IP_$",
      if_down_cmd: "down $_IP_$",
      arping_path: dir,
      arping_cmd: "arping $_IP_$",
      ping_path: dir,
      wd_escalation_command: "",
      wd_de_escalation_command: "",
    };
    const address = new DelegateIp(() => settings, log, 20);
    address.escalate();
    address.deEscalate();
    address.escalate();
    const settled = address.settled();
    // The second escalation, which waits after it no longer than its turn, is at its own arping.
    const isThere = () => existsSync(taken) && readFileSync(arpings, "utf8") === "\n\n";
    await eventually(isThere, Boolean, { what: "all three to be at work" });
    rmSync(gate);
    await settled;
    expect(address.isSettledUp).toBe(true);
    // Neighbours may have ignored what came first.
    expect(readFileSync(arpings, "utf8")).toBe("\n\n\n\n");
    address.releaseNow();
  } finally {
    rmSync(dir, { recursive: true });
  }
});

test("the IP is released immediately, even during its check", async () => {
  const dir = mkdtempSync(join(tmpdir(), "delegate-ip-"));
  try {
    const [checked, taken] = [join(dir, "checked"), join(dir, "taken")];
    const put = (name: string, body: string) =>
      writeFileSync(join(dir, name), `#!/bin/sh\n${body}\n`, { mode: 0o755 });
    put("up", ":");
    put("down", `touch ${taken}`);
    put("arping", ":");
    put("ping", `touch ${checked}; exec sleep 60`);
    const settings: EscalationSettings = {
      delegate_ip: "192.0.2.1",
      if_cmd_path: dir,
      if_up_cmd: "up",
      if_down_cmd: "down",
      arping_path: dir,
      arping_cmd: "arping",
      ping_path: dir,
      wd_escalation_command: "",
      wd_de_escalation_command: "",
    };
    const address = new DelegateIp(() => settings, log, 60_000);
    address.escalate();
    await eventually(() => existsSync(checked), Boolean, { what: "the check to begin" });
    address.deEscalate();
    await address.settled();
    expect(existsSync(taken)).toBe(true);
  } finally {
    rmSync(dir, { recursive: true });
  }
});

test.each([
  ["wd_de_escalation_command", { wd_leader_lease: true }],
  ["arping_cmd", { wd_store: "etcd", wd_etcd_lease: 3 }],
  ["if_up_cmd", { wd_store: "etcd", wd_etcd_lease: 1 }],
] as const)("with a lease the address is released while %s hangs", async (name, lease) => {
  const dir = mkdtempSync(join(tmpdir(), "delegate-ip-"));
  try {
    const [gate, taken] = [join(dir, "gate"), join(dir, "taken")];
    const put = (name: string, body: string) =>
      writeFileSync(join(dir, name), `#!/bin/sh\n${body}\n`, { mode: 0o755 });
    writeFileSync(gate, "");
    put("ping", `touch ${dir}/up`);
    put("down", `echo >> ${taken}`);
    put("hang", `touch ${dir}/up; while [ -e ${gate} ]; do sleep 0.01; done`);
    const settings: EscalationSettings = {
      ...{ delegate_ip: "192.0.2.1", if_cmd_path: dir, arping_path: dir, ping_path: dir },
      ...{ if_up_cmd: "ping", if_down_cmd: "down", arping_cmd: "ping" },
      ...{ wd_escalation_command: "", wd_de_escalation_command: "" },
      ...{ ...lease, [name]: join(dir, "hang") },
    };
    const address = new DelegateIp(() => settings, log, 60_000);
    address.escalate();
    await eventually(() => existsSync(join(dir, "up")));
    if (name === "wd_de_escalation_command") await address.settled();
    address.deEscalate();
    await eventually(() => existsSync(taken), Boolean, { deadlineMs: 5000 });
    rmSync(gate);
    await address.settled();
    // A slow if_up_cmd brings the address up after the first if_down_cmd.
    expect(readFileSync(taken, "utf8")).toBe(name === "if_up_cmd" ? "\n\n" : "\n");
  } finally {
    rmSync(dir, { recursive: true });
  }
});

test("an address that a slow if_up_cmd brings up is released after a second, short leadership", async () => {
  const dir = mkdtempSync(join(tmpdir(), "delegate-ip-"));
  try {
    const put = (name: string, body: string) =>
      writeFileSync(join(dir, name), `#!/bin/sh\ncd ${dir}; ${body}\n`, { mode: 0o755 });
    const until = (name: string) => eventually(() => existsSync(join(dir, name)));
    put("up", "touch begun; while [ -e gate ]; do sleep 0.01; done; echo up >> order");
    put("down", "echo down >> order");
    put("ping", "touch announced");
    put("gate", "");
    const settings: EscalationSettings = {
      ...{ delegate_ip: "192.0.2.1", if_cmd_path: dir, arping_path: dir, ping_path: dir },
      ...{ if_up_cmd: "up", if_down_cmd: "down", arping_cmd: "ping" },
      ...{ wd_escalation_command: "", wd_de_escalation_command: "" },
      ...{ wd_store: "etcd", wd_etcd_lease: 1 },
    };
    const output: string[] = [];
    const write: Log["write"] = (_, message) => void output.push(message);
    const address = new DelegateIp(() => settings, { ...log, write }, 60_000);
    address.escalate();
    await until("begun");
    address.deEscalate();
    await eventually(() => output.some((message) => message.startsWith("successfully released")));
    address.escalate();
    rmSync(join(dir, "gate"));
    await until("announced");
    address.deEscalate();
    await address.settled();
    expect(readFileSync(join(dir, "order"), "utf8")).toMatch(/up\n(down\n)+$/);
  } finally {
    rmSync(dir, { recursive: true });
  }
});

test("a process that ends without free file descriptors loses the address", async () => {
  const dir = mkdtempSync(join(tmpdir(), "delegate-ip-"));
  try {
    const taken = join(dir, "taken");
    const settings = { delegate_ip: "192.0.2.1", if_down_cmd: `/bin/touch ${taken}` };
    await runWithFewDescriptors(`
      import { DelegateIp } from "${import.meta.dir}/../../../watchdog/host/delegate_ip.ts";
      const address = new DelegateIp(() => (${JSON.stringify(settings)}), { write() {} });
      address.adopt();
      await new Promise(setImmediate);
      process.on("exit", () => address.releaseNow());
      takeDescriptors();
      process.exit(1);
    `);
    await eventually(() => existsSync(taken), Boolean, { deadlineMs: 5000 });
  } finally {
    rmSync(dir, { recursive: true });
  }
});

test.each([
  [
    "/usr/bin/sudo /usr/sbin/arping -U $_IP_$ -w 1",
    "/usr/bin/sudo /usr/bin/arping -U 1.2.3.4 -w 1",
  ],
  ["/usr/bin/sudo /usr/sbin/absent", "/usr/bin/sudo /usr/sbin/absent"],
  ["/opt/bin/arping /usr/bin/arping", "/opt/bin/arping /usr/bin/arping"],
  ["arping", "/usr/bin/arping"],
])("%j is run as %j where arping is in /usr/bin", (text, run) => {
  const here = ["/usr/bin/sudo", "/usr/bin/arping"];
  const { file, args } = interfaceCommand(text, "/usr/sbin", "1.2.3.4", (path) =>
    here.includes(path),
  );
  expect([file, ...args].join(" ")).toBe(run);
});

test("a failed command's output is logged", async () => {
  const dir = mkdtempSync(join(tmpdir(), "delegate-ip-"));
  try {
    const put = (name: string, body: string) =>
      writeFileSync(join(dir, name), `#!/bin/sh\n${body}\n`, { mode: 0o755 });
    put("up", "echo no such device >&2; exit 2");
    put("silent", "exit 3");
    let settings: EscalationSettings = {
      delegate_ip: "192.0.2.1",
      if_cmd_path: dir,
      if_up_cmd: "up",
      if_down_cmd: "up",
      arping_path: dir,
      arping_cmd: "silent",
      ping_path: dir,
      wd_escalation_command: "echo one; echo two >&2; exit 4",
      wd_de_escalation_command: "",
    };
    const output: string[] = [];
    const observed: Log = {
      enabled: () => true,
      write: (_, message, fields) => void output.push(fields?.detail ?? message),
      as: () => observed,
    };
    const address = new DelegateIp(() => settings, observed);
    address.escalate();
    await address.settled();
    expect(output.toSorted()).toEqual([
      "'if_up_cmd' failed: no such device",
      "command output: one",
      "command output: two",
      "watchdog: escalation started",
      "watchdog: wd_escalation_command failed with exit status: 4",
    ]);

    output.length = 0;
    settings = { ...settings, if_up_cmd: "/bin/true", wd_escalation_command: "" };
    address.restore();
    await address.settled();
    expect(output).toEqual(["'arping_cmd' failed: exit status 3"]);

    output.length = 0;
    settings = { ...settings, arping_cmd: "/bin/true" };
    address.restore();
    await address.settled();
    expect(output.join()).toMatch(/^the address does not respond: .*ENOENT/);
    address.deEscalate();
    await address.settled();
  } finally {
    rmSync(dir, { recursive: true });
  }
});
