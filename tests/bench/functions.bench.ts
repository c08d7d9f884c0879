/**
 * `bun tests/bench/functions.bench.ts` measures the codec and a routing decision with mitata. The times hold only
 * for this machine at this moment: compare two runs that follow each other.
 */
import { bench, do_not_optimize as keep, run, summary } from "mitata";
import { decodeBackend, encodeBackend, readyForQuery } from "../../core/wire/backend.ts";
import { backendBodySizeMax, FrameDecoder, frameOf } from "../../core/wire/frame.ts";
import { decodeFrontend, encodeFrontend } from "../../core/wire/frontend.ts";
import { decodeText, encodeText } from "../../core/wire/text.ts";
import { StatementParser } from "../../proxy/parser/parser.ts";
import { decideRoute } from "../../proxy/routing/route.ts";
import { RoutingSession } from "../../proxy/routing/session_routing.ts";
import { loadUncached } from "../core/sql/uncached.ts";
import { catalogOf, clusterOf, nothingWritten, rulesOf } from "../proxy/routing/rules.ts";

const select = "SELECT abalance FROM pgbench_accounts WHERE aid = 4711";

function benchCodec(): void {
  const query = frameOf(encodeFrontend({ kind: "Query", sql: select }));
  const bind = frameOf(
    encodeFrontend({
      kind: "Bind",
      portal: "",
      statement: "P0_1",
      parameterFormats: [],
      parameters: [encodeText("4711")],
      resultFormats: [],
    }),
  );
  const row = encodeBackend({ kind: "DataRow", values: [encodeText("4711"), null] });
  const ready = frameOf(readyForQuery("I"));
  const rows = Buffer.concat(Array.from({ length: 1_000 }, () => row));
  summary(() => {
    bench("decode Query", () => keep(decodeFrontend(query)));
    bench("decode Bind", () => keep(decodeFrontend(bind)));
    bench("decode ReadyForQuery", () => keep(decodeBackend(ready)));
    bench("encode ReadyForQuery", () => keep(readyForQuery("T")));
  });
  bench("cut 1000 rows out of one chunk", () => {
    const decoder = new FrameDecoder({ bodySizeMax: backendBodySizeMax });
    decoder.add(rows);
    let count = 0;
    while (decoder.next() !== undefined) count++;
    return keep(count);
  });
}

async function benchRouting(): Promise<void> {
  const parser = await StatementParser.load();
  const uncached = await loadUncached();
  const session = new RoutingSession({ user: "u", database: "d" });
  const view = {
    cluster: clusterOf([{}, {}]),
    rules: rulesOf({}, 2),
    // Answers like a filled relation cache for an ordinary table.
    catalog: catalogOf({}),
    random: () => 0.7,
    writes: nothingWritten,
  };
  const info = parser.analysis(select);
  const bytes = encodeText(select);
  let literal = 0;
  summary(() => {
    // Decodes the text each time, as the same string would be found without being compared.
    bench("facts of a text seen before", () => keep(parser.analysis(decodeText(bytes))));
    bench("facts of a known shape with a new literal", () =>
      keep(parser.analysis(`SELECT abalance FROM pgbench_accounts WHERE aid = ${literal++}`)),
    );
    bench("facts from the grammar", () => keep(uncached.analysis(select)));
    bench("route of a SELECT", () => keep(decideRoute(info, select, session, view)));
  });
}

benchCodec();
await benchRouting();
await run({ colors: process.stdout.isTTY === true });
