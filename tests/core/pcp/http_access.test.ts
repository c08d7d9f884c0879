import { expect, test } from "bun:test";
import { authenticateHttp } from "../../../core/pcp/http_access.ts";
import { encodeText } from "../../../core/wire/text.ts";

/** The password is `secret`. */
const users = encodeText("admin:5ebe2294ecd0e0f08eab7690d2a6ee69\n");
const tokens = encodeText("# of the monitoring\n0123456789abcdef\r\nshort\n\n");
const visitor = (authorization: string | null) =>
  authenticateHttp(authorization, { users, tokens });
const basic = (text: string) => `Basic ${encodeText(text).toBase64()}`;

test("accepts only a pcp.conf user with the correct password", () => {
  expect(visitor(basic("admin:secret"))).toBe("admin");
  for (const text of ["admin:Secret", "admin:", "admin", ":secret", "other:secret", ""]) {
    expect(visitor(basic(text))).toBeUndefined();
  }
  expect(visitor(null)).toBeUndefined();
  expect(visitor("Basic %%%")).toBeUndefined();
  // The hash is no password.
  expect(visitor(basic("admin:5ebe2294ecd0e0f08eab7690d2a6ee69"))).toBeUndefined();
});

test("a line of the token file, unless it is a comment, empty or easily guessed", () => {
  expect(visitor("Bearer 0123456789abcdef")).toBe("token");
  expect(visitor("bearer 0123456789abcdef")).toBe("token");
  for (const token of ["", "short", "# of the monitoring", "0123456789abcdeF"]) {
    expect(visitor(`Bearer ${token}`)).toBeUndefined();
  }
});
