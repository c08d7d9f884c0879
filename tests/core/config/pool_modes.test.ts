import { expect, test } from "bun:test";
import { parsePoolModes } from "../../../core/config/pool_modes.ts";

test("names have modes, and may hold a colon", () => {
  const modes = parsePoolModes("database_pool_mode_list", " app:Transaction, a:b : session,");
  expect([...modes]).toEqual([
    ["app", "transaction"],
    ["a:b", "session"],
  ]);
});

test.each(["app", "app:", ":session", "app:txn"])("%p is rejected", (text) => {
  expect(() => parsePoolModes("user_pool_mode_list", text)).toThrow("user_pool_mode_list");
});
