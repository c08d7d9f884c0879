/** The scripts of samples/ by name. The build replaces this file by one that holds their texts. */
import { readFileSync } from "node:fs";
import { fileURLToPath } from "node:url";
import { type SampleScripts, sampleScriptNames } from "./sample_script_names.ts";

export const sampleScripts: SampleScripts = Object.fromEntries(
  sampleScriptNames.map((name) => [
    name,
    readFileSync(fileURLToPath(import.meta.resolve(`../../samples/${name}`)), "utf8"),
  ]),
) as Record<keyof SampleScripts, string>;
