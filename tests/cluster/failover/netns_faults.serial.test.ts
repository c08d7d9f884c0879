/** A short run of `npm run faults`, and proof that its checks can fail. */
import { expect } from "bun:test";
import { join } from "node:path";
import type { Safeguard } from "../../faults/configuration.ts";
import type { FaultKind } from "../../faults/faults.ts";
import type { Violation } from "../../faults/history.ts";
import { FaultRunner } from "../../faults/runner.ts";
import type { TopologyName } from "../../faults/topologies.ts";
import { withDiagnostics } from "../harness/failover_fixture.ts";
import { repositoryRoot, Scope, testNeeding } from "../harness/harness.ts";

const faultTest = await testNeeding("dist/pgpool", "postgres", "network namespaces", "etcd");

async function withRunner(
  cluster: TopologyName,
  disabled: readonly Safeguard[],
  body: (apply: (kind: FaultKind) => Promise<readonly Violation[]>) => Promise<void>,
): Promise<void> {
  await using scope = new Scope();
  const runner = await FaultRunner.create(scope, cluster, {
    executable: join(repositoryRoot, "dist/pgpool"),
    hasShortTimeouts: true,
    disabled,
  });
  const apply = async (kind: FaultKind) =>
    (await runner.apply({ number: 1, cluster, kind, seed: 1 })).violations;
  await withDiagnostics([...runner.logs.values()], () => body(apply));
}

faultTest(
  "rolling maintenance and double faults violate no invariant",
  () =>
    withRunner("managed", [], async (apply) => {
      expect(await apply("switchover-without-standby")).toEqual([]);
      expect(await apply("kill-standby-then-primary")).toEqual([]);
      expect(await apply("black-hole-primary")).toEqual([]);
      expect(await apply("kill-all-servers")).toEqual([]);
      expect(await apply("power-cut-slow-recovery")).toEqual([]);
    }),
  180_000,
);

faultTest(
  "without safeguards, stale reads and two primaries are detected",
  () =>
    withRunner("async", ["strict-reads", "fencing"], async (apply) => {
      await apply("lag-replay");
      const kinds = (await apply("black-hole-primary")).map(({ kind }) => kind);
      expect(kinds).toContain("stale read");
      expect(kinds).toContain("two primaries");
    }),
  120_000,
);
