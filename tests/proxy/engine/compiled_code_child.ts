/**
 * Has a function compiled, and then does nothing. It answers each line on its input with whether the function still has
 * that code. With the argument `keep` it runs `CompiledCode` a hundred times as fast as pgpool does.
 */
import { numberOfDFGCompiles } from "bun:jsc";
import { CompiledCode } from "../../../proxy/engine/compiled_code.ts";

function twice(value: number): number {
  return value * 2;
}
for (let call = 0; call < 3_000_000; call++) twice(call);

if (process.argv[2] === "keep") {
  const code = new CompiledCode();
  setInterval(() => code.tick(), 10).unref();
}
for await (const _ of console) console.log(numberOfDFGCompiles(twice) > 0);
