/** The list of the functions that a session has run has a limit. */
import { expect, test } from "bun:test";
import { qualifiedName } from "../../../core/sql/syntax/parse_tree.ts";
import type { CatalogLookups, FunctionInfo } from "../../../proxy/routing/catalog_lookups.ts";
import {
  functionEffects,
  type PrimaryOnlyState,
  recordFunctions,
  setExecutionPhase,
} from "../../../proxy/routing/executed_functions.ts";

const sets: FunctionInfo = { volatile: true, sessionEffect: "settings" };
const knowing = (known: string) =>
  ({ function: ({ name }) => (name === known ? sets : undefined) }) as CatalogLookups;
const named = (name: string) => qualifiedName("public", name);

/** A session that has run 150 functions whose code is unknown. */
function full(): PrimaryOnlyState {
  const session: PrimaryOnlyState = {
    setOnPrimary: "nothing",
    executedFunctions: new Map(),
    mayHaveCreatedTemp: false,
  };
  const many = Array.from({ length: 150 }, (_, i) => named(`f${i}`));
  recordFunctions(session, many, knowing(""), false);
  expect([session.executedFunctions.size, session.setOnPrimary]).toEqual([100, "session"]);
  return session;
}

test("a full list takes a function that is known to set something", () => {
  const session = full();
  recordFunctions(session, [named("enters")], knowing("enters"), false);
  expect(functionEffects(session, knowing("enters"))).toBe("settings");
});

test("a function in a full list counts again when it runs after a RESET ALL", () => {
  const session = full();
  setExecutionPhase(session, "before_reset");
  recordFunctions(session, [named("f0")], knowing(""), false);
  expect(functionEffects(session, knowing("f0"))).toBe("settings");
});
