/**
 * Measures a whole engine without sockets over a million queries. A new client logs in for each
 * thousand, and the time of GC and JIT threads counts.
 */
import { encodeFrontend } from "../../core/wire/frontend.ts";
import { engineOf, RespondingConn, responseTo } from "./engine.ts";
import { percentile } from "./table.ts";

const CLIENTS = 1000;
const QUERIES_OF_CLIENT = 1000;

/** While this is set, connections drop what they are sent, and the bench gives pgpool the answers directly. */
let isDirect = false;

class BenchConn extends RespondingConn {
  override send(bytes: Uint8Array): boolean {
    return isDirect || super.send(bytes);
  }
}

const startup = encodeFrontend({
  kind: "StartupMessage",
  major: 3,
  minor: 0,
  parameters: new Map([["user", "ann"]]),
});
const goodbye = encodeFrontend({ kind: "Terminate" });
/** Resolves when pgpool and the answering connections have nothing more to do. */
const settled = () => new Promise((resolve) => setImmediate(resolve));

/** A request, and the transaction status behind it. */
export type Exchange = readonly [request: Uint8Array, status: "I" | "T"];

function responseOf([request, status]: Exchange): Uint8Array {
  return Buffer.concat([responseTo(request).subarray(0, -1), Buffer.from(status)]);
}

/** Returns the microseconds of CPU time for a query. Each client sends `first`, and then the others in turn. */
export async function longRun(
  first: readonly Uint8Array[],
  others: readonly Exchange[],
): Promise<number> {
  const requests = others.map(([request]) => request);
  const server = new BenchConn(responseTo);
  const engine = engineOf({ max_pool: "1", num_init_children: "1" }, () => server);
  const responses = others.map(responseOf);
  const before = process.cpuUsage();
  for (let count = 0; count < CLIENTS; count++) {
    const client = new BenchConn(() => undefined);
    engine.accept(client);
    for (const bytes of [startup, ...first]) {
      client.receive(bytes);
      await settled();
    }
    isDirect = true;
    for (let query = 0; query < QUERIES_OF_CLIENT; query++) {
      client.handler.onData(requests[query % requests.length] as Uint8Array);
      server.handler.onData(responses[query % responses.length] as Uint8Array);
    }
    isDirect = false;
    client.receive(goodbye);
    await settled();
  }
  const { user, system } = process.cpuUsage(before);
  const queries = [...engine.meters.totals().databases.values()][0]?.queries ?? 0;
  if (queries < CLIENTS * QUERIES_OF_CLIENT) throw new Error(`only ${queries} queries were sent`);
  return (user + system) / queries;
}

/** The median of five runs. The first of them has most of the compiler's work for a new kind of statement. */
export async function medianOfLongRuns(...run: Parameters<typeof longRun>): Promise<number> {
  const costs: number[] = [];
  while (costs.length < 5) costs.push(await longRun(...run));
  return percentile(costs, 0.5) ?? Number.NaN;
}
