import { describe, expect, test } from "bun:test";
import * as fc from "fast-check";
import { type HbaFile, parseHba } from "../../../core/auth/hba.ts";
import { HbaRules } from "../../../core/auth/hba_index.ts";
import {
  type HbaClient,
  type HbaDecision,
  type HbaLookup,
  type HbaLookupResult,
  hbaRefusal,
  matchHba,
  ruleLocation,
} from "../../../core/auth/hba_match.ts";
import { isInRange, maskOfBits, parseIp } from "../../../core/auth/ip.ts";
import type { PgpoolError } from "../../../core/base/errors.ts";

const path = "/etc/pgpool/pool_hba.conf";

function parse(text: string, files: Record<string, string> = {}, tlsEnabled = true): HbaFile {
  const listFiles = (directory: string) =>
    Object.keys(files)
      .filter((name) => name.startsWith(`${directory}/`))
      .map((name) => name.slice(directory.length + 1))
      .reverse();
  const readFile = (name: string) => {
    const found = files[name];
    return found === undefined ? { reason: "No such file or directory" } : { text: found };
  };
  return parseHba(text, { path, readFile, listFiles, tlsEnabled, canLookUpRoles: tlsEnabled });
}

function rulesOf(text: string, files: Record<string, string> = {}) {
  const file = parse(text, files);
  if (!file.ok) throw new Error(file.messages.map((m) => m.message).join("; "));
  return file.rules;
}

const filed = (text: string, files: Record<string, string> = {}) =>
  new HbaRules(rulesOf(text, files));

const texts = (tokens: readonly { readonly text: string }[] | undefined) =>
  tokens?.map((token) => token.text);

const tcp: HbaClient = {
  peer: { kind: "tcp", address: "10.1.2.3" },
  tls: false,
  user: "bob",
  database: "sales",
  physicalReplication: false,
  interfaces: [
    { address: "127.0.0.1", netmask: "255.0.0.0" },
    { address: "10.1.9.9", netmask: "255.255.0.0" },
    { address: "fe80::1", netmask: "ffff:ffff:ffff:ffff::" },
  ],
};
const unix: HbaClient = { ...tcp, peer: { kind: "unix" } };
const from = (address: string): HbaClient => ({ ...tcp, peer: { kind: "tcp", address } });

const unsolicited = (lookup: HbaLookup): readonly string[] => {
  throw new Error(`nobody should ask ${lookup.kind}`);
};

/** The line of the rule that meets the client, 0 for none. */
function metBy(text: string, client: HbaClient, files: Record<string, string> = {}): number {
  const own = client.user === "bob" ? ["bob", "staff", "crm"] : [client.user];
  const decision = matchHbaWith(filed(text, files), client, (lookup) =>
    lookup.kind === "roles" ? own : unsolicited(lookup),
  );
  return decision.kind === "rule" ? decision.rule.line : 0;
}

describe("parseHba reads", () => {
  const lines: [string, string, string[], string[]][] = [
    ["blanks and tabs", "local \t db\tuser  trust", ["db"], ["user"]],
    ["lists", "local a,b,c u,v trust", ["a", "b", "c"], ["u", "v"]],
    ["blanks after a comma", "local a, b u trust", ["a", "b"], ["u"]],
    ["quotes that hold blanks, commas and #", 'local "a b,c#d" u trust', ["a b,c#d"], ["u"]],
    ["a doubled quote", 'local "a""b" u trust', ['a"b'], ["u"]],
    ["quotes within a token", 'local a"b c"d u trust', ["ab cd"], ["u"]],
    ["a comment at the end", "local a u trust # all of it", ["a"], ["u"]],
    ["a comment without blank", "local a u trust#x", ["a"], ["u"]],
    ["a carriage return", "local a u trust\r", ["a"], ["u"]],
    ["carriage returns alone", "# old\rlocal a u trust\r", ["a"], ["u"]],
    ["no-break spaces", "local\u00a0a\u00a0u\u00a0trust", ["a"], ["u"]],
  ];
  test.each(lines)("%s", (_, line, databases, users) => {
    const [rule] = rulesOf(line);
    expect([texts(rule?.databases), texts(rule?.users)]).toEqual([databases, users]);
    expect(rule?.method).toBe("trust");
  });

  test("every method, and each rule's line number", () => {
    const methods = ["trust", "reject", "cert", "password", "md5", "scram-sha-256", "pam"];
    const rules = rulesOf(`# first\n\n${methods.map((m) => `local all all ${m}`).join("\n")}`);
    expect(rules.map((rule) => rule.method)).toEqual(methods as (typeof rules)[0]["method"][]);
    expect(rules.map((rule) => rule.line)).toEqual([3, 4, 5, 6, 7, 8, 9]);
  });

  test("included files, relative to the including one, nested and flattened", () => {
    const rules = rulesOf("local @dbs,last u trust", {
      "/etc/pgpool/dbs": "a b\n# comment\nc,@more/list",
      "/etc/pgpool/more/list": '"d e"\n',
    });
    expect(texts(rules[0]?.databases)).toEqual(["a", "b", "c", "d e", "last"]);
  });

  test("a quoted @ as a name", () => {
    expect(texts(rulesOf('local "@dbs" u trust')[0]?.databases)).toEqual(["@dbs"]);
  });

  test("a pam rule, unless PAM is unavailable", () => {
    const readFile = () => ({ reason: "No such file or directory" });
    const machine = { path, readFile, tlsEnabled: true, pamProblem: () => "there is no libpam" };
    expect(parseHba("local all all trust", machine).ok).toBe(true);
    expect(parseHba("local all all trust\nhost all all all pam", machine)).toMatchObject({
      ok: false,
      messages: [
        {
          message: 'authentication method "pam": there is no libpam',
          context: 'line 2 of configuration file "/etc/pgpool/pool_hba.conf"',
        },
      ],
    });
  });

  test("options", () => {
    const [rule] = rulesOf("local all all pam pamservice=pgpool2 pam_use_hostname=1");
    expect([...(rule?.options ?? [])]).toEqual([
      ["pamservice", "pgpool2"],
      ["pam_use_hostname", "1"],
    ]);
  });
});

describe("PostgreSQL 16+ syntax:", () => {
  test("lines of other files, in place of the line that includes them", () => {
    const files = {
      "/etc/pgpool/first": "local a all trust\ninclude sub/second",
      "/etc/pgpool/sub/second": "local b all trust",
      "/etc/pgpool/dir/2.conf": "local d all trust",
      "/etc/pgpool/dir/1.conf": "\nlocal c all trust",
      "/etc/pgpool/dir/.hidden.conf": "nonsense",
      "/etc/pgpool/dir/1.bak": "nonsense",
    };
    const text = "include first\ninclude_if_exists missing\ninclude_dir dir\nlocal e all trust";
    const rules = rulesOf(text, files);
    expect(rules.map(({ databases }) => texts(databases)?.[0])).toEqual(["a", "b", "c", "d", "e"]);
    expect(rules.map((rule) => ruleLocation(rule))).toEqual([
      'line 1 of "/etc/pgpool/first"',
      'line 1 of "/etc/pgpool/sub/second"',
      'line 2 of "/etc/pgpool/dir/1.conf"',
      'line 1 of "/etc/pgpool/dir/2.conf"',
      "line 4 of pool_hba.conf",
    ]);
  });

  test("a missing, invalid or recursive include invalidates the whole file", () => {
    const complaints = (text: string, files = {}) =>
      parse(text, files).messages.map(({ message, context }) => `${context}: ${message}`);
    const own = 'line 1 of configuration file "/etc/pgpool/pool_hba.conf"';
    expect(complaints("include missing")).toEqual([
      `${own}: could not open file "/etc/pgpool/missing": No such file or directory`,
    ]);
    expect(complaints("include x", { "/etc/pgpool/x": "local all all nothing" })).toEqual([
      'line 1 of configuration file "/etc/pgpool/x": invalid authentication method "nothing"',
    ]);
    expect(complaints("include x", { "/etc/pgpool/x": "include x" })[0]).toContain(
      "maximum nesting depth exceeded",
    );
  });

  test("a backslash continuation, with its first line number", () => {
    const [first, second] = rulesOf("local a,\\\nb all \\\n trust\nlocal c all trust");
    expect([texts(first?.databases), first?.line, second?.line]).toEqual([["a", "b"], 1, 4]);
  });

  const patterns: [string, string, boolean][] = [
    ['"/^db\\d{2,4}$"', "db123", true],
    ['"/^db\\d{2,4}$"', "db1", false],
    ["/le", "sales", true],
    ["/LE", "sales", false],
    ["/(?i)LE", "sales", true],
    ['"/^(a|b),c$"', "b,c", true],
    ["/^[[:alpha:]]+$", "abc", true],
    ["/\\mone\\M", "one two", true],
    ["/\\mone\\M", "bone", false],
    ["x,/^y", "yes", true],
  ];
  test.each(patterns)("the pattern %s, for %s", (field, name, meets) => {
    expect(metBy(`host ${field} all all trust`, { ...tcp, database: name })).toBe(meets ? 1 : 0);
    expect(metBy(`host all ${field} all trust`, { ...tcp, user: name })).toBe(meets ? 1 : 0);
  });

  const configErrors: [string, string][] = [
    ["host /( all all trust", 'invalid regular expression "/("'],
    ["host all all all peer", "peer authentication is only supported on local sockets"],
    ["host all all all md5 clientcert=verify-ca", "clientcert can only be configured for"],
    ["hostssl all all all md5 clientcert=1", 'invalid value for clientcert: "1"'],
    ["hostssl all all all cert clientcert=verify-ca", 'clientcert only accepts "verify-full"'],
    ["hostssl all all all cert clientname=dn", 'invalid value for clientname: "dn"'],
    ["host all all all md5 map=m", "only valid for authentication methods ident, peer, cert"],
  ];
  test.each(configErrors)("refused: %s", (line, message) => {
    expect(parse(line).messages[0]?.message).toContain(message);
  });

  test("ident on a Unix socket is peer", () => {
    expect(rulesOf("local all all ident map=m")[0]?.method).toBe("peer");
  });
});

describe("parseHba reads an address as PostgreSQL 15 shows it in pg_hba_file_rules:", () => {
  const cases: [string, string | undefined, string | undefined][] = [
    ["0/0", "00000000", "00000000"],
    ["127/8", "0000007f", "ff000000"],
    ["0 0", "00000000", "00000000"],
    ["10.1/16", "0a000001", "ffff0000"],
    ["010.0.0.1/8", "08000001", "ff000000"],
    ["0x7f.0.0.1/32", "7f000001", "ffffffff"],
    ["127.1/32", "7f000001", "ffffffff"],
    ["2130706433/32", "7f000001", "ffffffff"],
    ["1.2.3/24", "01020003", "ffffff00"],
    ["192.168.1.0/024", "c0a80100", "ffffff00"],
    ["192.168.1.0 255.255.255", "c0a80100", "ffff00ff"],
    ["192.168.1.0 4294967040", "c0a80100", "ffffff00"],
    ["1.2.3.4/+8", "01020304", "ff000000"],
    ["0.0.0.0 0", "00000000", "00000000"],
    ["1.2.65535/16", "0102ffff", "ffff0000"],
    ["1.16777215/8", "01ffffff", "ff000000"],
    ["0xffffffff/32", "ffffffff", "ffffffff"],
    ['"0/0"', "00000000", "00000000"],
    ["fe80::1%lo/64", `fe80${"0".repeat(27)}1`, `${"f".repeat(16)}${"0".repeat(16)}`],
    ["::/0", "0".repeat(32), "0".repeat(32)],
    ["1.2.3.256/32", undefined, undefined],
    ["1.2.3.4/33", undefined, undefined],
    ["1.2.3.4/-1", undefined, undefined],
    ["1.2.3.4/", undefined, undefined],
    ["08.0.0.1/8", undefined, undefined],
    ["1..2/8", undefined, undefined],
    ["::ffff:1.2.3/128", undefined, undefined],
    ["1.16777216/8", undefined, undefined],
    ["4294967296/8", undefined, undefined],
  ];
  test.each(cases)("%s", (written, address, mask) => {
    const file = parse(`host all all ${written} trust`);
    const found = file.ok ? file.rules[0]?.address : undefined;
    const range = found?.kind === "range" ? found.range : undefined;
    expect([range?.address.toHex(), range?.mask.toHex()]).toEqual([address, mask]);
  });
});

describe("parseHba refuses the whole file for", () => {
  const long = "x".repeat(256);
  const cases: [string, string, string][] = [
    ["several types", "local,host all all trust", "multiple values specified for connection type"],
    [
      "a type of PostgreSQL",
      "hostgssenc all all all trust",
      'invalid connection type "hostgssenc"',
    ],
    ["a type in capitals", "LOCAL all all trust", 'invalid connection type "LOCAL"'],
    ["no database", "local", "end-of-line before database specification"],
    ["no user", "local all", "end-of-line before role specification"],
    ["no address", "host all all", "end-of-line before IP address specification"],
    ["no mask", "host all all 10.0.0.1", "end-of-line before netmask specification"],
    ["no method", "local all all", "end-of-line before authentication method"],
    ["no method after a range", "host all all ::1/128", "end-of-line before authentication method"],
    ["several addresses", "host all all a,b trust", "multiple values specified for host address"],
    ["several masks", "host all all 10.0.0.1 a,b trust", "multiple values specified for netmask"],
    [
      "several methods",
      "local all all md5,trust",
      "multiple values specified for authentication type",
    ],
    ["a method of PostgreSQL", "local all all gss", 'invalid authentication method "gss"'],
    [
      "a mask as CIDR too long",
      "host all all 10.0.0.0/33 md5",
      'invalid CIDR mask in address "10.0.0.0/33"',
    ],
    ["an IPv6 mask too long", "host all all ::1/129 md5", 'invalid CIDR mask in address "::1/129"'],
    [
      "a mask that is no number",
      "host all all 10.0.0.0/x md5",
      'invalid CIDR mask in address "10.0.0.0/x"',
    ],
    ["an empty mask", "host all all 10.0.0.0/ md5", 'invalid CIDR mask in address "10.0.0.0/"'],
    [
      "a name with a mask",
      "host all all db.example/24 md5",
      'specifying both host name and CIDR mask is invalid: "db.example/24"',
    ],
    [
      "a mask that is no address",
      "host all all 10.0.0.1 md5",
      'invalid IP mask "md5": Name or service not known',
    ],
    ["mixed families", "host all all 10.0.0.1 ffff:: md5", "IP address and mask do not match"],
    [
      "an unknown option",
      "local all all md5 nonsense=x",
      'unrecognized authentication option name: "nonsense"',
    ],
    [
      "an option without =",
      "local all all md5 clientcert",
      "authentication option not in name=value format: clientcert",
    ],
    [
      "a password with a blank in it, which is not repeated",
      "local all all ldap ldapserver=x ldapbindpasswd=my secret",
      "invalid authentication option after ldapbindpasswd",
    ],
    [
      "a password with a blank and a sign in it, which is not repeated",
      "local all all ldap ldapserver=x ldapbindpasswd=my secret=1",
      "invalid authentication option after ldapbindpasswd",
    ],
    [
      "a password in the place of the method, which is not repeated",
      "local all all ldapbindpasswd=secret",
      'invalid authentication method "ldapbindpasswd=…"',
    ],
    [
      "a password that is too long, which is not repeated",
      `local all all ldap ldapbindpasswd=${long}`,
      'authentication file token too long, skipping: "ldapbindpasswd=…"',
    ],
    [
      "an ldap option elsewhere",
      "local all all md5 ldapserver=x",
      'authentication option "ldapserver" is only valid for authentication methods ldap',
    ],
    [
      "ldap without a way to bind",
      "local all all ldap ldapserver=x",
      'authentication method "ldap" requires argument "ldapbasedn", "ldapprefix", or "ldapsuffix" to be set',
    ],
    [
      "two ways to search",
      "local all all ldap ldapbasedn=dc=x ldapsearchattribute=uid ldapsearchfilter=(uid=$username)",
      "cannot use ldapsearchattribute together with ldapsearchfilter",
    ],
    [
      "a token that is too long",
      `local ${long} all trust`,
      `authentication file token too long, skipping: "${long.slice(1)}"`,
    ],
    [
      "a line that is too long",
      `local all all trust #${"x".repeat(8200)}`,
      "authentication file line too long",
    ],
  ];
  test.each(cases)("%s", (_, line, message) => {
    const file = parse(`local good good trust\n${line}`);
    expect(file.ok).toBe(false);
    expect(file.messages[0]).toMatchObject({
      message,
      context: `line 2 of configuration file "${path}"`,
    });
  });

  test("a missing included file", () => {
    const file = parse("local @dbs all trust");
    expect(file).toEqual({
      ok: false,
      messages: [
        {
          context: `line 1 of configuration file "${path}"`,
          fatal: true,
          message:
            'could not open secondary authentication file "@dbs" as "/etc/pgpool/dbs": No such file or directory',
        },
      ],
    });
  });

  test("a file that includes itself", () => {
    const file = parse("local @a all trust", { "/etc/pgpool/a": "@a" });
    expect(file.ok).toBe(false);
  });

  test("no rules", () => {
    expect(parse("# only a comment\n\n")).toMatchObject({
      ok: false,
      messages: [{ message: `configuration file "${path}" contains no entries` }],
    });
  });

  test("multiple errors, all reported together", () => {
    const file = parse("local all all gss\nfoo\nlocal all all trust");
    expect(file.messages.map((m) => m.message)).toEqual([
      'invalid authentication method "gss"',
      'invalid connection type "foo"',
    ]);
  });
});

describe("parseHba only warns", () => {
  const cases: [string, string, string][] = [
    [
      "hostssl without TLS",
      "hostssl all all all trust",
      "hostssl record cannot match because SSL is disabled",
    ],
    [
      "a pam option elsewhere",
      "local all all md5 pamservice=x",
      'authentication option "pamservice" is only valid for authentication methods pam',
    ],
    [
      "a short network, which is another one than it seems",
      "host all all 127/8 trust",
      'address "127/8" means 0.0.0.127/8',
    ],
    [
      "a star for an address",
      "host all all * trust",
      'address "*" is treated as a host name and matches no client',
    ],
    [
      "two ways to search, one in a URL",
      "local all all ldap ldapurl=ldap://h/dc=x???(uid=$username) ldapsearchattribute=cn",
      "cannot use ldapsearchattribute together with ldapsearchfilter",
    ],
    [
      "a URL whose port is none",
      "local all all ldap ldapurl=ldap://h:x/dc=x",
      'could not parse LDAP URL "ldap://h:x/dc=x"',
    ],
    [
      "a URL whose scope is none",
      "local all all ldap ldapurl=ldap://h/dc=x?uid?on",
      'could not parse LDAP URL "ldap://h/dc=x?uid?on"',
    ],
    ["groups", "local samerole +admins trust", 'cannot look up the members of "samerole"'],
  ];
  test.each(cases)("%s", (_, line, message) => {
    const file = parse(line, {}, false);
    expect(file.ok).toBe(true);
    expect(file.messages[0]).toMatchObject({ message, fatal: false });
  });
});

describe("matchHba", () => {
  const tls: HbaClient = { ...tcp, tls: true };
  const physical: HbaClient = { ...unix, physicalReplication: true };
  const named = (database: string, user: string): HbaClient => ({ ...unix, database, user });
  const cases: [string, string, HbaClient, boolean][] = [
    ["local meets a Unix socket", "local all all trust", unix, true],
    ["local does not meet TCP", "local all all trust", tcp, false],
    ["host does not meet a Unix socket", "host all all all trust", unix, false],
    ["host meets TCP", "host all all all trust", tcp, true],
    ["host meets TLS", "host all all all trust", tls, true],
    ["hostssl meets TLS", "hostssl all all all trust", tls, true],
    ["hostssl does not meet plain TCP", "hostssl all all all trust", tcp, false],
    ["hostnossl meets plain TCP", "hostnossl all all all trust", tcp, true],
    ["hostnossl does not meet TLS", "hostnossl all all all trust", tls, false],
    ["a database by name", "local sales all trust", unix, true],
    ["a database is case-sensitive", "local Sales all trust", unix, false],
    ["one of a list", "local a,sales,b all trust", unix, true],
    ["sameuser", "local sameuser all trust", named("bob", "bob"), true],
    ["sameuser of another", "local sameuser all trust", unix, false],
    ["sameuser is no name", "local sameuser all trust", named("sameuser", "bob"), false],
    ["a quoted keyword is a name", 'local "all" all trust', named("all", "bob"), true],
    ["and only that", 'local "all" all trust', unix, false],
    ["a quoted user keyword", 'local all "all" trust', unix, false],
    ["replication is a keyword", "local replication all trust", named("replication", "bob"), false],
    [
      "quoted replication is a name",
      'local "replication" all trust',
      named("replication", "bob"),
      true,
    ],
    ["physical replication, any database", "local crm,replication all trust", physical, true],
    [
      "physical replication needs the keyword",
      "local all,sales all trust\nlocal replication alice trust",
      physical,
      false,
    ],
    ["physical replication in a file without the keyword", "local all all trust", physical, true],
    ["samerole of a member", "local samerole all trust", named("crm", "bob"), true],
    ["samerole of the own name", "local samegroup all trust", named("bob", "bob"), true],
    ["samerole of another", "local samerole all trust", named("crm", "alice"), false],
    ["a name beside samerole", "local samerole,sales all trust", unix, true],
    ["a group of a member", "local all +staff trust", unix, true],
    ["a group of another", "local all +staff trust", named("sales", "alice"), false],
    ["a name beside a group", "local all +staff,alice trust", named("sales", "alice"), true],
    ["a group is no database", "local +staff all trust", unix, false],
    ["a quoted samerole is a name", 'local "samerole" all trust', named("crm", "bob"), false],
    ["a quoted plus is a name", 'local all "+staff" trust', named("x", "+staff"), true],
    ["a user by name", "local all bob trust", unix, true],
    ["another user", "local all alice trust", unix, false],
    ["an address alone", "host all all 10.1.2.3/32 trust", tcp, true],
    ["a range", "host all all 10.1.0.0/16 trust", tcp, true],
    ["a range with bits below its mask", "host all all 10.1.77.77/16 trust", tcp, true],
    ["another range", "host all all 10.2.0.0/16 trust", tcp, false],
    ["everything of IPv4", "host all all 0.0.0.0/0 trust", tcp, true],
    ["nothing of IPv6", "host all all ::/0 trust", tcp, false],
    ["an address and a mask", "host all all 10.1.0.0 255.255.0.0 trust", tcp, true],
    ["a mask with holes", "host all all 10.0.0.3 255.0.0.255 trust", tcp, true],
    ["IPv6", "host all all 2001:db8::/32 trust", from("2001:db8:1::5"), true],
    ["IPv6 with a zone", "host all all fe80::/10 trust", from("fe80::5%eth0"), true],
    [
      "an IPv6 range and an IPv4 client",
      "host all all 10.0.0.0/8 trust",
      from("2001:db8::1"),
      false,
    ],
    [
      "an IPv4 client in IPv6 clothes",
      "host all all 10.0.0.0/8 trust",
      from("::ffff:10.1.2.3"),
      true,
    ],
    ["a rule in IPv6 clothes", "host all all ::ffff:10.0.0.0/104 trust", tcp, true],
    ["and not beyond it", "host all all ::ffff:10.0.0.0/104 trust", from("11.0.0.1"), false],
    ["samehost", "host all all samehost trust", from("10.1.9.9"), true],
    ["samehost is no subnet", "host all all samehost trust", tcp, false],
    ["samenet", "host all all samenet trust", tcp, true],
    ["samenet of IPv6", "host all all samenet trust", from("fe80::77"), true],
    ["outside of every subnet", "host all all samenet trust", from("192.0.2.1"), false],
    ["an address that is none", "host all all 0.0.0.0/0 trust", from("garbage"), false],
  ];
  test.each(cases)("%s", (_, line, client, met) => {
    expect(metBy(line, client)).toBe(met ? 1 : 0);
  });

  test("the first matching rule wins", () => {
    const text =
      "host all alice all trust\nhost sales all 10.0.0.0/8 reject\nhost all all all trust";
    expect(metBy(text, tcp)).toBe(2);
    expect(metBy(text, { ...tcp, user: "alice" })).toBe(1);
    expect(metBy(text, { ...tcp, database: "x" })).toBe(3);
    expect(metBy(text, unix)).toBe(0);
  });

  test("indexed matching equals a linear scan", async () => {
    const name = fc.constantFrom(
      "all",
      "sameuser",
      "bob",
      "sales",
      "alice",
      "+staff",
      '"all"',
      "x",
    );
    const names = fc.array(name, { minLength: 1, maxLength: 3 }).map((some) => some.join(","));
    const address = fc.constantFrom("all", "samenet", "0/0", "10.1.2.3/32", "10.1.0.0/16", "::/0");
    const line = fc.tuple(names, names, address).map(([d, u, a]) => `host ${d} ${u} ${a} trust`);
    const user = fc.constantFrom("bob", "alice", "sales", "all", "y");
    await fc.assert(
      fc.property(fc.array(line, { minLength: 1, maxLength: 12 }), user, (lines, who) => {
        const client = { ...tcp, user: who };
        const first = lines.findIndex((one) => metBy(one, client) > 0);
        expect(metBy(lines.join("\n"), client)).toBe(first + 1);
      }),
    );
  });

  test("a login examines few of many rules, whatever they differ in", () => {
    const many = Array.from({ length: 5000 }, (_, at) => at);
    const address = parseIp("10.1.2.3");
    const client = { user: "u7", database: "d7", address };
    for (const of of [
      (at: number) => `host all u${at} 0/0 md5`,
      (at: number) => `host d${at} all 0/0 md5`,
      (at: number) => `host all all 10.${at >> 8}.${at & 255}.0/24 md5`,
    ]) {
      const rules = filed(`${many.map(of).join("\n")}\nlocal all all trust`);
      const lines = rules.candidates(client).map(({ rule }) => rule.line);
      expect(lines.length).toBe(2);
      expect(lines[1]).toBe(5001);
    }
  });

  test("a failed role lookup ends the search, unless the rule cannot match anyway", () => {
    const problem = "auth_user is not set";
    const decide = (text: string) => matchHbaWith(filed(text), tcp, () => ({ problem }));
    const weaker = "host all all all trust";
    for (const line of ["host all +staff all reject", "host samerole all all md5"]) {
      expect(decide(`${line}\n${weaker}`)).toMatchObject({ kind: "unknown", rule: { line: 1 } });
    }
    for (const line of [
      "host other +staff all reject",
      "host all +staff 10.9.0.0/16 reject",
      "hostssl all +staff all reject",
      "host samerole alice all reject",
    ]) {
      expect(decide(`${line}\n${weaker}`)).toMatchObject({ kind: "rule", rule: { line: 2 } });
    }
    expect(hbaRefusal(tcp, decide("host all +staff all trust")).cause).toMatchObject({
      message: "line 1 of pool_hba.conf requires a role lookup: auth_user is not set",
    });
  });

  test("a reject rule and a missing rule give the same message", () => {
    const none: HbaDecision = { kind: "no_match" };
    const [rule] = rulesOf("\nhost all all all reject");
    if (rule === undefined) throw new Error("there is a rule");
    const rejected = hbaRefusal(tcp, { kind: "rule", rule });
    const shown = ({ message, detail, hint }: PgpoolError) => ({ message, detail, hint });
    expect(shown(rejected)).toEqual(shown(hbaRefusal(tcp, none)));
    expect(rejected.cause).toMatchObject({
      message: "line 2 of pool_hba.conf rejects this client",
    });
    expect(hbaRefusal(tcp, none)).toMatchObject({
      severity: "FATAL",
      sqlstate: "28000",
      message: "client authentication failed",
      detail: 'no pool_hba.conf entry for host "10.1.2.3", user "bob", database "sales", SSL off',
      hint: "see pgpool log for details",
    });
    expect(hbaRefusal({ ...unix, tls: true }, none).detail).toContain('host "[local]"');
  });
});

describe("a rule with a host name", () => {
  const zone = {
    reverse: { "10.1.2.3": ["Web1.example.COM"], "10.1.2.4": ["web1.example.com"] },
    forward: { "Web1.example.COM": ["192.0.2.9", "10.1.2.3"], "web1.example.com": ["10.1.2.3"] },
  } as const;
  const resolve = (requested: HbaLookup[]) => (lookup: HbaLookup) => {
    requested.push(lookup);
    if (lookup.kind === "roles") throw new Error("these rules have no groups");
    const table: Record<string, readonly string[]> =
      lookup.kind === "reverse_lookup" ? zone.reverse : zone.forward;
    return table[lookup.kind === "reverse_lookup" ? lookup.address : lookup.name] ?? [];
  };
  const cases: [string, string, string, boolean][] = [
    ["meets its host, whatever the case", "web1.example.com", "10.1.2.3", true],
    ["meets hosts of a domain", ".example.com", "10.1.2.3", true],
    ["does not take a suffix without dot", "example.com", "10.1.2.3", false],
    ["does not take a domain's own name", ".web1.example.com", "10.1.2.3", false],
    ["does not believe a reverse zone alone", "web1.example.com", "10.1.2.4", false],
    ["does not meet an address without name", "web1.example.com", "10.9.9.9", false],
  ];
  test.each(cases)("%s", (_, name, address, met) => {
    const decision = matchHbaWith(filed(`host all all ${name} trust`), from(address), resolve([]));
    expect(decision.kind).toBe(met ? "rule" : "no_match");
  });

  test("does each lookup once for all rules, and none if the type does not match", () => {
    const rules = filed("host all all a trust\nhost all all b trust\nhost all all .com trust");
    const requested: HbaLookup[] = [];
    expect(matchHbaWith(rules, tcp, resolve(requested)).kind).toBe("rule");
    expect(requested).toEqual([
      { kind: "reverse_lookup", address: "10.1.2.3" },
      { kind: "forward_lookup", name: "Web1.example.COM" },
    ]);
    expect(matchHba(rules, unix).next()).toEqual({ done: true, value: { kind: "no_match" } });
  });
});

describe("addresses", () => {
  const cases: [string, string | undefined][] = [
    ["0.0.0.0", "00000000"],
    ["255.255.255.255", "ffffffff"],
    ["256.0.0.1", undefined],
    ["1.2.3", undefined],
    ["01.2.3.4", undefined],
    ["1.2.3.4.5", undefined],
    ["::", "0".repeat(32)],
    ["::1", `${"0".repeat(31)}1`],
    ["1::", `0001${"0".repeat(28)}`],
    ["2001:db8::a:1", `20010db8${"0".repeat(16)}000a0001`],
    ["::ffff:1.2.3.4", "01020304"],
    ["::1.2.3.4", `${"0".repeat(24)}01020304`],
    ["1.2.3.4::", undefined],
    ["1:2:3:4:5:6:7:8", "00010002000300040005000600070008"],
    ["1:2:3:4:5:6:7", undefined],
    ["1:2:3:4:5:6:7:8:9", undefined],
    ["1::2::3", undefined],
    [":1", undefined],
    ["12345::", undefined],
    ["fe80::1%lo", `fe80${"0".repeat(27)}1`],
    ["", undefined],
  ];
  test.each(cases)("%p", (text, hex) => {
    expect(parseIp(text)?.toHex()).toBe(hex as string);
  });

  test("an address matches a CIDR range exactly when the prefix is equal", async () => {
    const bytes = fc.uint8Array({ minLength: 4, maxLength: 4 });
    await fc.assert(
      fc.property(bytes, fc.nat(32), fc.nat(31), (address, bits, flipped) => {
        const mask = maskOfBits(bits, 4);
        if (mask === undefined) throw new Error("32 bits fit");
        const other = address.map((byte, at) =>
          at === flipped >> 3 ? byte ^ (0x80 >> (flipped & 7)) : byte,
        );
        expect(isInRange(address, { address, mask })).toBe(true);
        expect(isInRange(other, { address, mask })).toBe(flipped >= bits);
      }),
    );
  });

  test("any input is parsed or rejected without crashing", async () => {
    const line = fc.string({
      unit: fc.constantFrom(...'local host,all"@#=/.:+ \t\r\n0a'),
      maxLength: 60,
    });
    await fc.assert(
      fc.property(line, (text) => {
        const file = parse(text);
        expect(file.ok || file.messages.length > 0).toBe(true);
      }),
    );
  });
});
/** `matchHba` for rules without host names, or with a resolver that answers at once. */

export function matchHbaWith(
  rules: HbaRules,
  client: HbaClient,
  response: (lookup: HbaLookup) => HbaLookupResult,
): HbaDecision {
  const asking = matchHba(rules, client);
  let step = asking.next();
  while (!step.done) step = asking.next(response(step.value));
  return step.value;
}
