import { expect, test } from "bun:test";
import { openFileWarnings, requiredOpenFiles } from "../../../../cmd/server/process/open_files.ts";
import { load } from "../../../core/config/files.ts";

const limits = (soft: string) =>
  `Limit                     Soft Limit           Hard Limit           Units
Max processes             7                    7                    processes
Max open files            ${soft.padEnd(20)} 1048576              files
`;
const config = load(
  "num_init_children = 100 max_pool = 4 backend_port0 = 5432 backend_port1 = 5433",
).config;

test("warns if the slots need more than the open file limit", () => {
  expect(requiredOpenFiles(config)).toBe(100 + 800 + 64);
  expect(openFileWarnings(config, limits("963")).map(({ message }) => message)).toEqual([
    "the open file limit is 963, but pgpool needs 964 at full load",
  ]);
  for (const enough of [limits("964"), limits("unlimited"), undefined]) {
    expect(openFileWarnings(config, enough ?? "")).toEqual([]);
  }
});
