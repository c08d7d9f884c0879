/** Runs each overload against a new process of each pooler, and reports its CPU and memory. */
import { resolve } from "node:path";
import { isRunning, pause, Scope } from "../../cluster/harness/machine.ts";
import { describeTestbed, type PoolerOptions, requireBinary } from "../contenders.ts";
import { requirePgbouncer, startPgbouncer, startPgpool, startPrimary } from "../deployment.ts";
import { cpuSeconds, peakRssMb, rssMb } from "../measure.ts";
import { markdown } from "../table.ts";
import { Clients, type Figures, inParallel, type Load, type LoadContext, scaled } from "./load.ts";
import { CLIENT_COUNT, READ } from "./loads.ts";
import { withMemoryLimit } from "./memory_limit.ts";

export type OverloadOptions = {
  readonly scale: number;
  readonly seconds: number;
  /** Time from the end of a load to the last RSS reading. */
  readonly settleSeconds: number;
  readonly memoryLimitMb: number | undefined;
};

type Result = { readonly figures: Figures; readonly failure?: string };
type Run = Result & { readonly load: string; readonly pooler: string };

const PEER = "PgBouncer";
const CPU = "Pooler CPU, s";
const DEFAULT_MAX_CLIENTS = 10_000;

/** Returns the names of the poolers that failed. */
export async function benchOverload(
  loads: ReadonlyMap<string, Load>,
  { scale, seconds, settleSeconds, memoryLimitMb }: OverloadOptions,
  poolerOptions: PoolerOptions,
): Promise<string[]> {
  const { baseline, poolSize, conf } = poolerOptions;
  const maxClients = Math.max(DEFAULT_MAX_CLIENTS, scaled(CLIENT_COUNT, scale) + poolSize);
  const raised = maxClients > DEFAULT_MAX_CLIENTS ? [`max_client_conn = ${maxClients}`] : [];
  const options = { ...poolerOptions, maxClients, conf: [...raised, ...conf] };
  const contenders = [
    { name: "pgpool", program: requireBinary() },
    ...(baseline ? [{ name: "baseline", program: resolve(baseline) }] : []),
    { name: PEER, program: requirePgbouncer() },
  ];
  console.log(await describeTestbed({ contenders }, options));
  const limit = memoryLimitMb === undefined ? "none" : `${memoryLimitMb} MB`;
  console.log(`* URL start, TLS and SCRAM, scale ${scale}, memory limit ${limit}`);
  console.log(`* overload for ${seconds} s, later RSS after ${settleSeconds} s`);

  await using scope = new Scope();
  // Leaves room for a pooler that exceeds its pool size.
  const maxConnections = poolSize * loads.size * contenders.length + 200;
  const { primary, certificate } = await startPrimary(scope, { max_connections: maxConnections });
  const pending: Promise<Run>[] = [];
  for (const [loadName, load] of loads) {
    for (const { name, program: path } of contenders) {
      console.error(`running ${loadName} with ${name}`);
      const poolerScope = new Scope();
      const program = memoryLimitMb ? withMemoryLimit(poolerScope, path, memoryLimitMb) : path;
      const settings = [...(load.conf ?? []), ...options.conf];
      const { port, pid } = await (name === PEER
        ? startPgbouncer(poolerScope, program, primary.port, certificate, options)
        : startPgpool(poolerScope, program, [primary.port], certificate, settings));
      const context = { port, pid, primary, poolSize, scale, seconds };
      // The next load starts while this pooler is idle.
      const loadEnded = Promise.withResolvers<void>();
      const run = measure(load, context, settleSeconds, loadEnded.resolve)
        .then((result) => ({ ...result, load: loadName, pooler: name }))
        .finally(() => poolerScope.close());
      pending.push(run);
      await Promise.race([loadEnded.promise, run]);
    }
  }
  const runs = await Promise.all(pending);
  for (const [load, group] of Map.groupBy(runs, ({ load }) => load))
    console.log(`\n${renderLoad(load, group)}`);
  return runs.filter(({ failure }) => failure !== undefined).map(({ pooler }) => pooler);
}

async function measure(
  load: Load,
  context: LoadContext,
  settleSeconds: number,
  onLoadEnded: () => void,
): Promise<Result> {
  const { pid, port } = context;
  using clients = new Clients(port);
  try {
    await fillPool(context);
    const before = { rss: rssMb(pid), cpu: cpuSeconds(pid), at: performance.now() };
    const figures = {
      ...(await load(context, clients)),
      "Duration, s": (performance.now() - before.at) / 1000,
      [CPU]: cpuSeconds(pid) - before.cpu,
    };
    onLoadEnded();
    await pause(settleSeconds * 1000);
    const memory = {
      "Idle RSS, MB": before.rss,
      "Peak RSS, MB": peakRssMb(pid),
      "Peak above idle, MB": peakRssMb(pid) - before.rss,
      "Later above idle, MB": rssMb(pid) - before.rss,
    };
    await (await clients.login()).rows(READ); // it must still serve
    return { figures: { ...figures, ...memory } };
  } catch (error) {
    await pause(1000); // a killed process closes its sockets before it exits
    return { figures: {}, failure: isRunning(pid) ? String(error) : "the process exited" };
  }
}

/** Opens all server connections, so that they count as idle memory. */
async function fillPool({ port, poolSize }: LoadContext): Promise<void> {
  using clients = new Clients(port);
  const all = await inParallel(poolSize, () => clients.login());
  for (const sql of [`BEGIN; ${READ}`, "COMMIT"])
    await Promise.all(all.map((client) => client.rows(sql)));
}

function renderLoad(load: string, runs: readonly Run[]): string {
  const format = (value = NaN) => (Number.isFinite(value) ? `${Number(value.toFixed(2))}` : "–");
  const peerCpu = runs.find(({ pooler }) => pooler === PEER)?.figures[CPU] ?? NaN;
  const titles = [...new Set(runs.flatMap(({ figures }) => Object.keys(figures)))];
  const rows = [
    ...titles.map((title) => [title, ...runs.map(({ figures }) => format(figures[title]))]),
    [`Pooler CPU × ${PEER}`, ...runs.map(({ figures }) => format((figures[CPU] ?? NaN) / peerCpu))],
  ];
  const failures = runs.flatMap(({ pooler, failure }) =>
    failure === undefined ? [] : `* ${load} failed with ${pooler}: ${failure}`,
  );
  return [markdown([load, ...runs.map(({ pooler }) => pooler)], rows), ...failures].join("\n\n");
}
