/** The list of the functions that a session has run has a limit. */
import { expect, test } from "bun:test";
import { qualifiedName } from "../../../core/sql/syntax/parse_tree.ts";
import type { CatalogLookups, FunctionAnswer } from "../../../proxy/routing/catalog_lookups.ts";
import {
  dateRan,
  leftByFunctions,
  noteRan,
  type SettingsMade,
} from "../../../proxy/routing/ran_functions.ts";

const sets: FunctionAnswer = { volatile: true, leaves: "settings" };
const knowing = (known: string) =>
  ({ function: ({ name }) => (name === known ? sets : undefined) }) as CatalogLookups;
const named = (name: string) => qualifiedName("public", name);

/** A session that has run 150 functions whose code is unknown. */
function full(): SettingsMade {
  const session: SettingsMade = { setOnPrimary: "nothing", ran: new Map(), mayHaveCreated: false };
  const many = Array.from({ length: 150 }, (_, i) => named(`f${i}`));
  noteRan(session, many, knowing(""), false);
  expect([session.ran.size, session.setOnPrimary]).toEqual([100, "session"]);
  return session;
}

test("a full list takes a function that is known to set something", () => {
  const session = full();
  noteRan(session, [named("enters")], knowing("enters"), false);
  expect(leftByFunctions(session, knowing("enters"))).toBe("settings");
});

test("a function in a full list counts again when it runs after a RESET ALL", () => {
  const session = full();
  dateRan(session, "before_reset");
  noteRan(session, [named("f0")], knowing(""), false);
  expect(leftByFunctions(session, knowing("f0"))).toBe("settings");
});
