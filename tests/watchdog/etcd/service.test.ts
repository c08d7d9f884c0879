/**
 * An etcd cluster member whose membership another process held temporarily, as in a failed upgrade.
 */
import { afterEach, expect, test } from "bun:test";
import { mkdtempSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { EtcdService } from "../../../watchdog/etcd/service.ts";
import { eventually, freePort } from "../../cluster/harness/machine.ts";
import { mockGateway } from "./gateway.ts";
import { rulesOf } from "./simulator.ts";

const closing: (() => unknown)[] = [];
afterEach(async () => {
  for (const close of closing.splice(0).reverse()) await close();
});

const log = { enabled: () => false, write() {}, as: () => log };
const nothing = () => {};
const pgpool = {
  notify: nothing,
  failover: nothing,
  stopPgpool: nothing,
  reload: nothing,
  rotateLog: nothing,
  commandResult: nothing,
  enterRecovery: nothing,
  leaveRecovery: nothing,
  clientCount: () => 0,
  escalated: nothing,
  onFatal: nothing,
};
const noAddress = {
  delegate_ip: "",
  if_cmd_path: "",
  if_up_cmd: "",
  if_down_cmd: "",
  arping_path: "",
  arping_cmd: "",
  ping_path: "",
  wd_escalation_command: "",
  wd_de_escalation_command: "",
};

/** The only one of three pgpools that is there, and leads. */
async function leading() {
  const dir = mkdtempSync(join(tmpdir(), "etcd-service-"));
  closing.push(() => rmSync(dir, { recursive: true }));
  const prefix = "/p/";
  const { etcd, server, url } = mockGateway(prefix);
  closing.push(() => server.stop(true));
  const service = new EtcdService({
    rules: () => ({ ...rulesOf(0, 3), authKey: "" }),
    etcd: { endpoints: [url], prefix, user: "", password: "", tls: undefined },
    listen: { host: "127.0.0.1", port: await freePort() },
    provesAbsence: async () => false,
    now: () => performance.now(),
    escalation: () => noAddress,
    ipcPath: join(dir, "ipc"),
    pgpool,
    log,
    sharedKey: 1,
  });
  closing.push(() => service.stop());
  await service.start();
  await eventually(
    () => service.isConfirmedLeader,
    (leads) => leads,
  );
  return { service, etcd };
}

/** Hands the place over, and has it back after this time. */
async function lend(service: EtcdService, seconds: number, meanwhile = nothing): Promise<void> {
  const moved = service.handOver() as { movedAt: number };
  moved.movedAt -= seconds * 1000;
  meanwhile();
  await service.cancelHandover();
}

test("a leader that regains its membership late continues if the other process renewed the lease", async () => {
  const { service } = await leading();
  await lend(service, 60);
  expect(service.isConfirmedLeader).toBe(true);
});

test("it does not when the lease has ended", async () => {
  const { service, etcd } = await leading();
  await lend(service, 60, () => etcd.revoke("1"));
  expect(service.isConfirmedLeader).toBe(false);
});
