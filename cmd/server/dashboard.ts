/** The dashboard as one HTML document. The build replaces this file by one that holds the document. */
import { createHash } from "node:crypto";
import { readFile } from "node:fs/promises";
import { fileURLToPath } from "node:url";
import type { Page } from "../../pcp/http/handler.ts";

const fileOf = (name: string): string =>
  fileURLToPath(import.meta.resolve(`../../pcp/http/page/${name}`));

const readUplotFile = (name: string): Promise<string> =>
  readFile(fileURLToPath(import.meta.resolve(`uplot/${name}`)), "utf8");

let cached: Promise<Page> | undefined;

export function dashboard(): Promise<Page> {
  cached ??= buildPage();
  return cached;
}

async function buildPage(): Promise<Page> {
  const { outputs } = await Bun.build({
    entrypoints: [fileOf("main.ts")],
    target: "browser",
    minify: true,
  });
  // HTML ends a script at `</script`, even within a string.
  const script = (await outputs[0]?.text())?.trim().replaceAll("</", "<\\/") ?? "";
  const style =
    (await readUplotFile("dist/uPlot.min.css")) + (await readFile(fileOf("style.css"), "utf8"));
  const license = await readUplotFile("LICENSE");
  const template = await readFile(fileOf("index.html"), "utf8");
  const html = template
    .replace("<!-- licenses -->", () => `<!-- This page includes uPlot.\n\n${license}\n-->`)
    .replace("/* style.css */", () => style)
    .replace("/* main.ts */", () => script);
  return { html, policy: policyOf(script, style) };
}

/** The Content-Security-Policy: only the page's own script and style, and requests to this server. */
function policyOf(script: string, style: string): string {
  const hash = (text: string) => `'sha256-${createHash("sha256").update(text).digest("base64")}'`;
  return [
    "default-src 'none'",
    `script-src ${hash(script)}`,
    `style-src ${hash(style)}`,
    "connect-src 'self'",
    "img-src data:",
    "base-uri 'none'",
    "form-action 'none'",
    "frame-ancestors 'none'",
  ].join("; ");
}
