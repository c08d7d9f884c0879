/** The source also runs under Deno, so no module that a server needs may import what only Bun has. */
import { expect, test } from "bun:test";
import { existsSync } from "node:fs";
import { fileURLToPath } from "node:url";

const at = (path: string) => fileURLToPath(new URL(`../../${path}`, import.meta.url));
const deno = at("node_modules/.bin/deno");

test.skipIf(!existsSync(deno))(
  "the server's modules load under Deno",
  { timeout: 120_000 },
  async () => {
    const code = `await import(${JSON.stringify(at("cmd/server/serve.ts"))}); console.log("loaded");`;
    const child = Bun.spawn([deno, "eval", "--config", at("deno.json"), code], { stderr: "pipe" });
    const [output, complaint] = await Promise.all([
      new Response(child.stdout).text(),
      new Response(child.stderr).text(),
    ]);
    expect({ output, complaint }).toEqual({ output: "loaded\n", complaint: "" });
  },
);
