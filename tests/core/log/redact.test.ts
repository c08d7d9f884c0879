import { describe, expect, test } from "bun:test";
import * as fc from "fast-check";
import { redactPasswords, redactQuoted, redactServerMessage } from "../../../core/log/redact.ts";

const verifier = "SCRAM-SHA-256$4096:c2FsdA==$c3RvcmVk:c2VydmVy";
const hash = "md5d41d8cd98f00b204e9800998ecf8427e";

describe("redactPasswords", () => {
  const cases: [string, string][] = [
    ["ALTER ROLE ann PASSWORD 'x''y' LOGIN", "ALTER ROLE ann PASSWORD '*****' LOGIN"],
    [
      "create user ann with encrypted password E'x\\'y'",
      "create user ann with encrypted password '*****'",
    ],
    ["ALTER ROLE ann PASSWORD $q$it's$q$;", "ALTER ROLE ann PASSWORD '*****';"],
    ["ALTER ROLE ann PASSWORD /* new */ 'x'", "ALTER ROLE ann PASSWORD /* new */ '*****'"],
    ["ALTER ROLE ann PASSWORD 'never ended", "ALTER ROLE ann PASSWORD '*****'"],
    ["ALTER ROLE ann PASSWORD'x'LOGIN", "ALTER ROLE ann PASSWORD'*****'LOGIN"],
    ["ALTER ROLE ann PASSWORD 'x'\n  'y' LOGIN", "ALTER ROLE ann PASSWORD '*****' LOGIN"],
    ["ALTER ROLE ann PASSWORD NULL LOGIN", "ALTER ROLE ann PASSWORD NULL LOGIN"],
    ["ALTER ROLE ann PASSWORD the secret!", "ALTER ROLE ann PASSWORD '*****'"],
    ['CREATE ROLE ann PASSWORD "secret" LOGIN', "CREATE ROLE ann PASSWORD '*****'"],
    [
      "CREATE USER MAPPING FOR a SERVER s OPTIONS (user 'u', password 'x')",
      "CREATE USER MAPPING FOR a SERVER s OPTIONS (user 'u', password '*****')",
    ],
    [
      "ALTER SERVER s OPTIONS (sslpassword 'x', SET scram_client_key 'y')",
      "ALTER SERVER s OPTIONS (sslpassword '*****', SET scram_client_key '*****')",
    ],
    [
      "CREATE SUBSCRIPTION s CONNECTION 'host=h password=x user=u' PUBLICATION p",
      "CREATE SUBSCRIPTION s CONNECTION 'host=h password=***** user=u' PUBLICATION p",
    ],
    [
      "SELECT dblink('host=h password = ''x y'' port=1', 'SELECT 1')",
      "SELECT dblink('host=h password = ***** port=1', 'SELECT 1')",
    ],
    [
      "SELECT dblink_exec('h', 'ALTER ROLE ann PASSWORD ''x y''')",
      "SELECT dblink_exec('h', 'ALTER ROLE ann PASSWORD ''*****''')",
    ],
    [
      "DO $$ BEGIN EXECUTE 'ALTER ROLE ann PASSWORD ''x y'''; END $$",
      "DO $$ BEGIN EXECUTE 'ALTER ROLE ann PASSWORD ''*****'''; END $$",
    ],
    [
      "CREATE SUBSCRIPTION s CONNECTION 'postgresql://u:x@y@h/d?sslpassword=z'",
      "CREATE SUBSCRIPTION s CONNECTION 'postgresql://u:*****@h/d?sslpassword=*****'",
    ],
    [
      "SELECT password FROM users WHERE password = 'a' OR b = 'c'",
      "SELECT password FROM users WHERE password = '*****' OR b = 'c'",
    ],
    [
      `UPDATE known SET key = '${verifier}', old = '${hash}'`,
      "UPDATE known SET key = 'SCRAM-SHA-256$*****', old = 'md5*****'",
    ],
    ["SELECT 'the password', 1", "SELECT 'the password', 1"],
    ["SET password_encryption = 'md5'", "SET password_encryption = 'md5'"],
  ];
  test.each(cases)("%s", (sql, expected) => expect(redactPasswords(sql)).toBe(expected));

  test("removes any password completely", async () => {
    const password = fc.string({ minLength: 6 }).filter((text) => /^[^\\]*\w{6}[^\\]*$/.test(text));
    await fc.assert(
      fc.property(password, (secret) => {
        const sql = `ALTER ROLE ann PASSWORD '${secret.replaceAll("'", "''")}'`;
        expect(redactPasswords(sql)).toBe("ALTER ROLE ann PASSWORD '*****'");
      }),
    );
  });
});

test("passwords quoted in server messages are redacted, other text is not", () => {
  const near = (word: string) => `syntax error at or near "${word}"`;
  expect(redactServerMessage(near("secret"), "ALTER ROLE ann PASSWORD secret")).toBe(near("*****"));
  expect(redactServerMessage(near('"secret"'), 'ALTER ROLE ann PASSWORD "secret"')).toBe(
    near("*****"),
  );
  const missing = 'role "ann" does not exist';
  expect(redactServerMessage(missing, "ALTER ROLE ann PASSWORD 'secret'")).toBe(missing);
  expect(redactServerMessage(near("secret"), "SELEC secret")).toBe(near("secret"));
  const number = `invalid input syntax for type integer: "${verifier}"`;
  expect(redactServerMessage(number, "SELECT rolpassword::int FROM pg_authid")).not.toContain(
    "c3Rv",
  );
  expect(redactQuoted(near("secret"), "SELECT 1")).toBe(near("*****"));
});
