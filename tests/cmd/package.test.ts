import { expect, test } from "bun:test";
import { readFileSync } from "node:fs";
import { join } from "node:path";
import { classicNames } from "../../cmd/cli/classic_names.ts";

test("npm links the program under every name that it has", () => {
  const file = readFileSync(join(import.meta.dirname, "../../package.json"), "utf8");
  const { bin } = JSON.parse(file) as { readonly bin: { readonly [name: string]: string } };
  expect(Object.keys(bin).sort()).toEqual(["pgpool", ...classicNames].sort());
});
