import { expect, test } from "bun:test";
import { identMapAllows, parseIdentMaps } from "../../../core/auth/ident_map.ts";

const read = (text: string) =>
  parseIdentMaps(text, {
    path: "/etc/pool_ident.conf",
    readFile: () => ({ reason: "No such file or directory" }),
  });

const file = String.raw`
# MAPNAME  SYSTEM-USERNAME        PG-USERNAME
omicron    bryanh                 bryanh
omicron    ann                    robert
omicron    "/^(.*)@mydomain\.com$"  \1
omicron    /^(.*)@otherdomain\.com$ guest
all        /^                     all
some       root                   /^app_
strict     /^(.*)$                \1
group      ann                    +staff
`;

test.each([
  ["omicron", "bryanh", "bryanh", true],
  ["omicron", "ann", "robert", true],
  ["omicron", "ann", "ann", false],
  ["omicron", "joe@mydomain.com", "joe", true],
  ["omicron", "joe@mydomain.com", "ann", false],
  ["omicron", "joe@otherdomain.com", "guest", true],
  ["omicron", "joe@otherdomain.com", "joe", false],
  ["all", "anybody", "postgres", true],
  ["some", "root", "app_one", true],
  ["some", "root", "postgres", false],
  ["other", "bryanh", "bryanh", false],
  // What a system calls a user is a name, whatever it looks like.
  ["strict", "all", "postgres", false],
  ["strict", "/.", "postgres", false],
  ["", "bob", "bob", true],
  ["", "bob", "BOB", false],
])("map %p lets system user %s log in as %s: %p", (map, systemUser, user, allowed) => {
  const maps = read(file);
  if (!maps.ok) throw new Error(maps.messages.map(({ message }) => message).join());
  expect(identMapAllows(maps.lines, { map, systemUser, user })).toBe(allowed);
});

test("role membership is looked up", () => {
  const maps = read(file);
  if (!maps.ok) throw new Error("the file is right");
  const claim = { map: "group", systemUser: "ann", user: "bob" };
  expect(identMapAllows(maps.lines, claim)).toBe(false);
  expect(identMapAllows(maps.lines, claim, (role) => role === "staff")).toBe(true);
  expect(identMapAllows(maps.lines, claim, (role) => role === "crm")).toBe(false);
});

test.each([
  ["m a", "missing entry at end of line"],
  ["m a,b c", "multiple values in ident field"],
  ["m /( c", 'invalid regular expression "/("'],
  [String.raw`m /^a \1`, "has no subexpressions as requested by backreference"],
])("refused with its line: %s", (line, message) => {
  const maps = read(`\n${line}`);
  expect(maps.ok).toBe(false);
  expect(maps.messages[0]).toMatchObject({
    message: expect.stringContaining(message),
    context: 'line 2 of configuration file "/etc/pool_ident.conf"',
  });
});
