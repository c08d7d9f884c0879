/** `npm run bench:native [-- --seconds N --rounds N --clients N --only WORD]` runs the cases of native.ts. */
import { parseArgs } from "node:util";
import { nativeCases, nativeContenders, runNative } from "./native.ts";
import { renderReport } from "./table.ts";

const { values: args } = parseArgs({
  options: {
    seconds: { type: "string", default: "6" },
    rounds: { type: "string", default: "5" },
    clients: { type: "string", default: "8" },
    /** Only the cases with this word in their names. */
    only: { type: "string", default: "" },
  },
});

const results = await runNative(
  nativeCases.filter(({ name }) => name.includes(args.only)),
  { rounds: Number(args.rounds), clients: Number(args.clients), seconds: Number(args.seconds) },
);
console.log(renderReport(results, "ours", nativeContenders));
