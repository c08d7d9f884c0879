import { expect, test } from "bun:test";
import { ldapProblem } from "../../../core/auth/hba_options.ts";
import { ldapFilter, ldapName, ldapSettings } from "../../../core/auth/ldap.ts";

const of = (options: Record<string, string>) => ldapSettings(new Map(Object.entries(options)));

test("the user's name is put between prefix and suffix, on each server in turn", () => {
  const settings = of({
    ldapserver: "one two",
    ldapprefix: "cn=",
    ldapsuffix: ", dc=example",
    ldaptls: "1",
  });
  expect(settings).toEqual({
    urls: ["ldap://one:389", "ldap://two:389"],
    startTls: true,
    lookup: { kind: "bind", prefix: "cn=", suffix: ", dc=example" },
  });
  const lookup = { prefix: "cn=", suffix: ",dc=x" };
  expect(ldapName(lookup, "ann")).toBe("cn=ann,dc=x");
  expect(ldapName(lookup, "ann,ou=other")).toBe("cn=ann\\,ou\\=other,dc=x");
  expect(ldapName({ prefix: "", suffix: "@x.com" }, "ann+b")).toBe("ann+b@x.com");
});

test("a URL is equivalent to the options, which take precedence", () => {
  const search = {
    kind: "search",
    base: "dc=example,dc=net",
    scope: "sub",
    bindName: "",
    bindPassword: "",
    attribute: "uid",
    filter: "",
  } as const;
  expect(of({ ldapserver: "h", ldapbasedn: "dc=example,dc=net" })).toEqual({
    urls: ["ldap://h:389"],
    startTls: false,
    lookup: search,
  });
  expect(of({ ldapurl: "ldap://h/dc=example,dc=net?uid?sub" }).lookup).toEqual(search);
  expect(of({ ldapurl: "ldaps://h/dc=a%20b?cn?one?(a=%24username)" })).toMatchObject({
    urls: ["ldaps://h:636"],
    lookup: { base: "dc=a b", attribute: "cn", scope: "one", filter: "(a=$username)" },
  });
  expect(of({ ldapurl: "ldap://h:1389/dc=a", ldapport: "2" }).urls).toEqual(["ldap://h:2"]);
});

test.each([
  ["BASE", "base"],
  ["One", "one"],
  ["onelevel", "one"],
  ["subtree", "sub"],
])("the scope %s of a URL is %s", (word, scope) => {
  expect(of({ ldapurl: `ldap://h/dc=a?uid?${word}` }).lookup).toMatchObject({ scope });
});

test("a URL that only names the server goes with a prefix, and one with a base does not", () => {
  const problemOf = (ldapurl: string) =>
    ldapProblem(new Map(Object.entries({ ldapurl, ldapprefix: "cn=" })));
  expect(problemOf("ldaps://h:1636")).toBeUndefined();
  expect(problemOf("ldaps://h/dc=a")).toStartWith("cannot use");
  expect(of({ ldapurl: "ldaps://h:1636", ldapprefix: "cn=" })).toMatchObject({
    urls: ["ldaps://h:1636"],
    lookup: { kind: "bind", prefix: "cn=" },
  });
});

test("escaped bytes of a filter are UTF-8", () => {
  const filter = "(&(sn=M\\c3\\BCller\\28)(x=\\ff)(uid=$username))";
  expect(ldapFilter({ attribute: "", filter }, "ann")).toBe("(&(sn=Müller\\28)(x=\\ff)(uid=ann))");
});

test("a user name cannot inject into the search filter", () => {
  expect(ldapFilter({ attribute: "uid", filter: "" }, "ann")).toBe("(uid=ann)");
  expect(ldapFilter({ attribute: "", filter: "(|(a=$username)(b=$username))" }, "$&")).toBe(
    "(|(a=$&)(b=$&))",
  );
  for (const user of ["*", "a)(uid=*", "a\\2a", "a/b", "a\0"]) {
    expect(ldapFilter({ attribute: "uid", filter: "" }, user)).toBeUndefined();
  }
});

test.each([
  [{ ldapbasedn: "dc=a,ou=people, DC=example,dc=net" }, "_ldap._tcp.example.net"],
  [{ ldapurl: "ldap:///dc=example,dc=net" }, "_ldap._tcp.example.net"],
  [{ ldapbasedn: "o=example" }, undefined],
  [{ ldapbasedn: "dc=example", ldapserver: "h" }, undefined],
  [{ ldapurl: "ldap://h/dc=example" }, undefined],
])("the SRV name for %j is %p", (options, name) => {
  expect<unknown>(of(options).discovery?.name).toBe(name);
});
