/** The TLS files of the Patroni client. */
import { readFileSync } from "node:fs";
import { isDeepStrictEqual } from "node:util";
import { ConfigError } from "../../../core/base/errors.ts";
import type { Log } from "../../../core/base/ports.ts";
import type { Config } from "../../../core/config/schema.ts";
import type { PatroniTls } from "../../../proxy/failover/servers/sources.ts";
import { fileProblem } from "../../cli/file_problem.ts";
import { requireValidTls, type TlsWatcher } from "./tls_watcher.ts";

type TlsConfig = Pick<Config, "patroni_ca_cert" | "patroni_cert" | "patroni_key">;

const fileNames = (config: TlsConfig) => [
  config.patroni_ca_cert,
  config.patroni_cert,
  config.patroni_key,
];

/** @throws ConfigError if a file is unreadable */
export function readPatroniTls(config: TlsConfig, pathOf: (name: string) => string): PatroniTls {
  const [ca, cert, key] = fileNames(config).map((name) =>
    name === "" ? undefined : readOrThrow(pathOf(name)),
  );
  return { ca, cert, key };
}

/** Returns a getter for the last valid files. */
export function watchPatroniTls(
  config: () => TlsConfig,
  watcher: Pick<TlsWatcher, "start" | "watch">,
  log: Log,
): () => PatroniTls {
  let cached: { readonly names: readonly string[]; tls: PatroniTls } | undefined;
  watcher.start(log, (pathOf) => {
    if (cached) cached.tls = requireValidTls("patroni", readPatroniTls(config(), pathOf));
  });
  return () => {
    // A reload can change the file names.
    const names = fileNames(config());
    if (cached === undefined || !isDeepStrictEqual(names, cached.names))
      cached = { names, tls: readPatroniTls(config(), watcher.watch) };
    return cached.tls;
  };
}

function readOrThrow(path: string): string {
  try {
    return readFileSync(path, "utf8");
  } catch (error) {
    throw new ConfigError(`could not read "${path}": ${fileProblem(path, error).reason}`, {
      cause: error,
    });
  }
}
