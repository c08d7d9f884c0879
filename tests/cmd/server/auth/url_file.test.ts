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
async function reread(text: string | undefined) {
  const path = join(root, "url");
  writeFileSync(path, "postgres://app:first@db/shop?sslmode=require");
  const context = { env: {}, osUser: "os", directory: root, readPgpass: () => "" };
  const inputOf = (urls: readonly string[]) => filelessInput([], setupFromUrls(urls, context));
  const file = new UrlFile(path, {
    inputOf,
    tryLogin: async (_input, { user }) =>
      user === "down"
        ? { kind: "unavailable", error: new Error("connection refused") }
        : { kind: "accepted", roleChanges: undefined },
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
  await file.verify(log);
  const { urlSetup } = file.reread(log, inputOf(file.urls));
  return { passwords: urlSetup?.poolPasswd, logged: details.join("\n") };
}

test.each([
  "postgres://app:s3cret@db/shop?sslmode=require",
  "postgres://app:s3cret@other/shop",
  "postgres://app:s3cret@db/shop\n",
  "postgres://app:s3cret@db/shop",
])("%j replaces the password", async (text) => {
  expect(await reread(text)).toEqual({ passwords: "app:TEXTs3cret\n", logged: "" });
});

test("another user does not replace the first", async () => {
  const { passwords } = await reread("postgres://clone:s3cret@db/shop");
  expect(passwords).toBe("clone:TEXTs3cret\napp:TEXTfirst\n");
});

test.each([
  [undefined, "could not read URL file"],
  ["", "is empty"],
  ["s3cret\n", "not a connection URL"],
  ["postgres://app:s3cret", "invalid port number"],
  ["postgres://down:s3cret@db/shop", "connection refused"],
  ["postgres://app:s3cret@db/shop?sslmod=require\n", "unsupported option"],
  ["postgres://app@db/shop?sslmode=require\n", "password is missing"],
])("%j is not applied, and the cause is logged without the password", async (text, cause) => {
  const { passwords, logged } = await reread(text);
  expect(passwords).toBe("app:TEXTfirst\n");
  expect(logged).toContain(cause);
  expect(logged).not.toContain("s3cret");
});
