import { afterAll, expect, test } from "bun:test";
import { mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { filelessInput } from "../../../../cmd/cli/load_config.ts";
import { UrlFile } from "../../../../cmd/server/auth/url_file.ts";
import type { Log } from "../../../../core/base/ports.ts";
import { setupFromUrls } from "../../../../core/config/from_urls.ts";

const root = mkdtempSync(join(tmpdir(), "url-file-"));
afterAll(() => rmSync(root, { recursive: true }));

/** Undefined removes the file. */
function reread(text: string | undefined) {
  const path = join(root, "url");
  writeFileSync(path, "postgres://app:first@db/shop?sslmode=require");
  const context = { env: {}, osUser: "os", directory: root, readPgpass: () => "" };
  const file = new UrlFile(path, {
    inputOf: (urls) => filelessInput([], setupFromUrls(urls, context)),
    testLogins: async () => {},
  });
  if (text === undefined) rmSync(path);
  else writeFileSync(path, text);
  const details: string[] = [];
  const log: Log = {
    enabled: () => true,
    as: () => log,
    write: (_severity, _message, fields) => void details.push(String(fields?.detail)),
  };
  return { passwords: file.reread(log)?.urlSetup?.poolPasswd, logged: details.join("\n") };
}

test.each([
  "postgres://app:s3cret@db/shop?sslmode=require",
  "postgres://app:s3cret@other/shop",
  "postgres://app:s3cret@db/shop\n",
])("%j replaces the password", (text) => {
  expect(reread(text)).toEqual({ passwords: "app:TEXTs3cret\n", logged: "" });
});

test.each([
  [undefined, "could not read URL file"],
  ["", "is empty"],
  ["s3cret\n", "not a connection URL"],
  ["postgres://app:s3cret", "invalid port number"],
  ["postgres://app:s3cret@db/shop", "truncated"],
  ["postgres://app:s3cret@db/shop?sslmod=require\n", "unsupported option"],
  ["postgres://app@db/shop?sslmode=require\n", "password is missing"],
])("%j is not applied, and the cause is logged without the password", (text, cause) => {
  const { passwords, logged } = reread(text);
  expect(passwords).toBeUndefined();
  expect(logged).toContain(cause);
  expect(logged).not.toContain("s3cret");
});
