import { expect, test } from "bun:test";
import { pcpConfWarnings } from "../../../core/pcp/conf_warnings.ts";

const hash = "5ebe2294ecd0e0f08eab7690d2a6ee69";
const warnings = (text: string) =>
  pcpConfWarnings("p", Buffer.from(text)).map(
    ({ message, context = "" }) => `${context.split(" ", 2)[1]} ${message}`,
  );

test("valid pcp.conf lines give no warning", () => {
  expect(warnings(`\ufeff# admins\r\nadmin:${hash}\r\n\r\nother:${hash}`)).toEqual([]);
});

test("invalid lines are reported but never quoted", () => {
  const lines = [
    "admin:secret",
    `admin:md5${hash}`,
    `admin:${hash.toUpperCase()}`,
    "secret",
    `:${hash}`,
  ];
  const no = "invalid password hash in pcp.conf";
  expect(warnings(lines.join("\n"))).toEqual([
    `1 ${no}`,
    "2 the hash in pcp.conf has the pool_passwd format",
    `3 ${no}`,
    "4 missing user name in pcp.conf",
    "5 missing user name in pcp.conf",
  ]);
});
