/** Measures one large transfer by psql: its rate, the proxy's memory, and how busy each program is. */
import type { Postgres } from "../cluster/harness/harness.ts";
import type { Contender } from "./contenders.ts";
import { cpuSeconds, endedChildrenSeconds, memoryMb, peakMemoryMb } from "./measure.ts";
import type { Sample } from "./table.ts";

/**
 * `transfer` returns its seconds. `units` is how much is transferred: the rate is by second, the processor
 * time by unit.
 */
export async function timeTransfer(
  { pid }: Contender,
  server: Postgres,
  units: number,
  transfer: () => Promise<number>,
): Promise<Sample> {
  const clocks = () => ({
    client: endedChildrenSeconds(),
    proxy: pid === undefined ? 0 : cpuSeconds(pid),
    server: cpuSeconds(server.pid),
  });
  const beforeMb = pid === undefined ? 0 : memoryMb(pid);
  const before = clocks();
  let seconds = 0;
  const peakMb = await peakMemoryMb(pid, async () => {
    seconds = await transfer();
  });
  const after = clocks();
  const spent = (who: keyof typeof after) => after[who] - before[who];
  const withoutProxy = {
    rate: units / seconds,
    clientPercent: (100 * spent("client")) / seconds,
    serverPercent: (100 * spent("server")) / seconds,
  };
  if (peakMb === undefined) return withoutProxy;
  return {
    ...withoutProxy,
    cpuUs: (1e6 * spent("proxy")) / units,
    proxyPercent: (100 * spent("proxy")) / seconds,
    memoryMb: peakMb,
    growthMb: peakMb - beforeMb,
  };
}
