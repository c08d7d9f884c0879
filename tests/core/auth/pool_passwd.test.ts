import { describe, expect, test } from "bun:test";
import * as fc from "fast-check";
import type { StoredPassword } from "../../../core/auth/password.ts";
import { PasswordEntries, updatePasswordFile } from "../../../core/auth/pool_passwd.ts";
import { decodeText, encodeText } from "../../../core/wire/text.ts";
import { codePoint } from "../../unicode.ts";
import { lookupPassword } from "./passwords.ts";

const clear = (password: string) => ({ kind: "clear", password: encodeText(password) }) as const;

describe("lookupPassword", () => {
  const hash = "0123456789abcdef".repeat(2);
  const cases: [string, string, string, StoredPassword | undefined][] = [
    ["an entry", "u:TEXTpw\n", "u", clear("pw")],
    ["the last line without newline", "u:TEXTpw", "u", clear("pw")],
    ["no entry", "v:TEXTpw\n", "u", undefined],
    ["an empty file", "", "u", undefined],
    ["a line without colon", "u\nu:TEXTpw\n", "u", clear("pw")],
    ["the first of two", "u:TEXTa\nu:TEXTb\n", "u", clear("a")],
    ["an empty password is passed over", "u:\nu:TEXTb\n", "u", clear("b")],
    ["a prefix of the name", "user:TEXTpw\n", "use", undefined],
    ["a longer name", "use:TEXTpw\n", "user", undefined],
    ["an escaped colon in the name", "co\\:lon:TEXTpw\n", "co:lon", clear("pw")],
    ["an escaped colon in the password", "sp:TEXTa\\:b\n", "sp", clear("a:b")],
    ["a doubled backslash", "u:TEXTa\\\\b\n", "u", clear("a\\b")],
    ["a backslash at the end", "u:TEXTa\\\n", "u", clear("a\\")],
    ["fields after the password", "u:TEXTa:other:TEXTb\n", "u", clear("a")],
    ["no comment syntax", "# x:TEXTy\n", "# x", clear("y")],
    ["blanks kept", " u :TEXT p \n", " u ", clear(" p ")],
    ["a name in UTF-8", "жук:TEXTпароль\n", "жук", clear("пароль")],
    ["a password longer than 128 bytes", `u:${"p".repeat(900)}\n`, "u", clear("p".repeat(900))],
    ["an empty name", ":TEXTpw\n", "", clear("pw")],
    ["a Windows line end", "u:TEXTpw\r\n", "u", clear("pw")],
    ["a byte order mark", "\ufeffu:TEXTpw\n", "u", clear("pw")],
    ["a blank behind a hash", `u:md5${hash} \t\n`, "u", { kind: "md5", hash }],
    ["a blank behind an AES entry", "u:AESabcd \n", "u", { kind: "aes", base64: "abcd" }],
  ];
  test.each(cases)("%s", (_, file, user, expected) => {
    expect(lookupPassword(encodeText(file), user)).toEqual(expected);
  });

  test("a SCRAM verifier as the server shows it, or with its colons escaped", () => {
    const verifier = `SCRAM-SHA-256$4096:c2FsdHNhbHQ=$${"A".repeat(43)}=:${"A".repeat(43)}=`;
    for (const text of [verifier, verifier.replaceAll(":", "\\:")]) {
      expect(new PasswordEntries(encodeText(`u:${text}\n`)).warnings).toEqual([]);
      expect(lookupPassword(encodeText(`u:${text}\n`), "u")).toMatchObject({
        kind: "scram",
        verifier: { iterations: 4096 },
      });
    }
  });

  test("an entry in UTF-16, as an editor on Windows may write it", () => {
    const wide = new Uint8Array(
      new Uint16Array(Array.from("\ufeffä:TEXTö\r\n", (c) => c.charCodeAt(0))).buffer,
    );
    expect(lookupPassword(wide, "ä")).toEqual(clear("ö"));
    expect(decodeText(updatePasswordFile(wide, "b", "NEW"))).toBe("ä:TEXTö\r\nb:NEW\n");
  });

  test("non-UTF-8 bytes are preserved and stay distinct", () => {
    const file = Uint8Array.of(0x75, 0x3a, 0xff, 0x0a);
    expect(lookupPassword(file, "u")).toEqual({ kind: "clear", password: Uint8Array.of(0xff) });
  });
});

describe("PasswordEntries warns about", () => {
  const verifier = "SCRAM-SHA-256$4096:c2FsdA==$short:short";
  const cases: [string, string, string | undefined][] = [
    ["nothing that is in order", `u:TEXTa\\:b\\\\c\nv:md5${"0".repeat(32)}\n\n# said\n`, undefined],
    ["a blank behind the name", "u :TEXTa\n", "the user name has a leading or trailing space"],
    ["a colon in a password", "u:TEXTa:b\n", "the password ends at its first colon"],
    [
      "a backslash in a password",
      "u:TEXTa\\b\n",
      "a backslash escapes the next character and is not part of the password",
    ],
    [
      "a backslash at the end",
      "u:a\\\n",
      "a backslash escapes the next character and is not part of the password",
    ],
    ["a blank at the end", "u:TEXTa \r\n", "the password has a trailing space"],
    ["a line without colon", "u\n", "missing colon; the line is ignored"],
    ["an empty password", "u:\n", "missing password; the line is ignored"],
    ["a verifier that was cut", `u:${verifier}\n`, "invalid password format"],
    [
      "an md5 hash that was cut",
      `u:md5${"0".repeat(31)}\n`,
      "treated as a cleartext password, because an md5 hash has 32 digits",
    ],
    [
      "an md5 hash in capitals",
      `u:md5${"A".repeat(32)}\n`,
      "an md5 hash must have 32 lowercase hexadecimal digits",
    ],
  ];
  test.each(cases)("%s", (_, file, message) => {
    const { warnings } = new PasswordEntries(encodeText(file));
    expect(warnings.map((remark) => [remark.line, remark.message])).toEqual(
      message === undefined ? [] : [[1, message]],
    );
  });

  test("an entry that is never used, and few of many lines", () => {
    const file = `u:TEXTa\n${"u:TEXTb\n".repeat(1000)}`;
    const { warnings } = new PasswordEntries(encodeText(file));
    expect(warnings[0]).toMatchObject({
      line: 2,
      message: "duplicate user; the first entry is used",
    });
    expect(warnings.length).toBe(20);
  });
});

describe("updatePasswordFile", () => {
  const cases: [string, string, string, string][] = [
    ["an empty file gets a line", "", "u", "u:NEW\n"],
    ["a new user goes last", "a:1\nb:2\n", "u", "a:1\nb:2\nu:NEW\n"],
    ["a last line without newline is ended first", "a:1", "u", "a:1\nu:NEW\n"],
    ["an entry is replaced in its place", "a:1\nu:2\nb:3\n", "u", "a:1\nu:NEW\nb:3\n"],
    ["only the first of two is replaced", "u:1\nu:2\n", "u", "u:NEW\nu:2\n"],
    ["a replaced last line gets its newline", "a:1\nu:2", "u", "a:1\nu:NEW\n"],
    ["an entry with an empty password is replaced", "u:\n", "u", "u:NEW\n"],
    [
      "other lines stay to the byte",
      " # x\n\n\nu\nu2:3 \r\n",
      "u",
      " # x\n\n\nu\nu2:3 \r\nu:NEW\n",
    ],
    ["an escaped name is found", "co\\:lon:1\n", "co:lon", "co\\:lon:NEW\n"],
    [
      "an entry behind a byte order mark is replaced",
      "\ufeffu:1\r\nb:2\r\n",
      "u",
      "u:NEW\nb:2\r\n",
    ],
    ["a name is escaped", "", "a:b\\c", "a\\:b\\\\c:NEW\n"],
  ];
  test.each(cases)("%s", (_, before, user, after) => {
    expect(decodeText(updatePasswordFile(encodeText(before), user, "NEW"))).toBe(after);
  });

  test("written entries round-trip, and others are unchanged", async () => {
    const name = fc
      .string({ unit: codePoint, minLength: 1, maxLength: 12 })
      .filter((n) => !/\n/.test(n));
    await fc.assert(
      fc.property(fc.uint8Array({ maxLength: 80 }), name, name, (file, user, other) => {
        fc.pre(user !== other);
        const before = updatePasswordFile(file, other, "TEXTother");
        const after = updatePasswordFile(before, user, "TEXTmine");
        expect(lookupPassword(after, user)).toEqual(clear("mine"));
        expect(lookupPassword(after, other)).toEqual(clear("other"));
      }),
    );
  });
});
