/** Loading of authentication files by the server and by `pgpool check`. */
import { afterAll, beforeAll, beforeEach, describe, expect, test } from "bun:test";
import { execFileSync } from "node:child_process";
import { createPrivateKey } from "node:crypto";
import {
  chmodSync,
  mkdirSync,
  mkdtempSync,
  rmSync,
  symlinkSync,
  utimesSync,
  writeFileSync,
} from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { fileProblem } from "../../../../cmd/cli/file_problem.ts";
import { checkFiles } from "../../../../cmd/commands/check.ts";
import { loadHbaBackup, readHbaFile, saveHbaBackup } from "../../../../cmd/server/auth/hba_file.ts";
import { PasswordFile, readPoolKey } from "../../../../cmd/server/auth/pool_passwd.ts";
import {
  type LoadedTls,
  readTlsFiles,
  type TlsParameters,
} from "../../../../cmd/server/auth/tls_files.ts";
import { derivePoolKey, encryptPassword } from "../../../../core/auth/pool_key.ts";
import type { PgpoolError } from "../../../../core/base/errors.ts";
import type { Log } from "../../../../core/base/ports.ts";
import { encodeText } from "../../../../core/wire/text.ts";
import { type Certificates, createCertificates } from "../../../runtime/certificates.ts";

let root = "";
let dir = "";
let output: string[] = [];
let count = 0;
beforeAll(() => {
  root = mkdtempSync(join(tmpdir(), "pgpool-login-"));
});
afterAll(() => rmSync(root, { recursive: true }));
beforeEach(() => {
  dir = join(root, String(count++));
  mkdirSync(dir);
  output = [];
});

const log: Log = {
  enabled: () => true,
  write: (severity, message, fields) =>
    void output.push([severity, message, fields?.detail, fields?.hint].join("|")),
  as: () => log,
};

function put(name: string, text: string, mode = 0o600): string {
  const path = join(dir, name);
  writeFileSync(path, text);
  chmodSync(path, mode);
  return path;
}

function refusalOf(act: () => unknown): Pick<PgpoolError, "message" | "detail" | "hint"> {
  try {
    act();
  } catch (error) {
    const { message, detail, hint } = error as PgpoolError;
    return { message, detail, hint };
  }
  throw new Error("it was not refused");
}

describe("pool_hba.conf", () => {
  const options = { tlsEnabled: true };
  const client = { user: "u", database: "d", address: undefined };

  test("is rejected with every error and its line", () => {
    const path = put("hba", "local all all trust\nlocal all all md6\nfoo\nhost all all 0/0 md5\n");
    const context = (line: number) => `line ${line} of configuration file "${path}"`;
    expect(refusalOf(() => readHbaFile(path, options))).toEqual({
      message: `${context(2)}: invalid authentication method "md6"`,
      detail: `${context(3)}: invalid connection type "foo"`,
      hint: undefined,
    });
    expect(refusalOf(() => readHbaFile(join(dir, "none"), options)).message).toBe(
      `could not open configuration file "${join(dir, "none")}": No such file or directory`,
    );
  });

  test("accepts a BOM and CRLF, also in included files", () => {
    put("users", "\ufeffu\r\n");
    const text = "\ufeff# mine\r\nlocal all @users trust\r\n";
    const wide = new Uint16Array(Array.from(text, (character) => character.charCodeAt(0)));
    for (const bytes of [encodeText(text), new Uint8Array(wide.buffer)]) {
      writeFileSync(join(dir, "hba"), bytes);
      const [found] = readHbaFile(join(dir, "hba"), options).rules.candidates(client);
      expect(found?.rule.line).toBe(2);
    }
  });

  test("falls back to the last valid copy and its includes, only for the same path", () => {
    const copy = join(dir, "copy");
    put("users", "u v\n");
    const path = put("hba", "local all @users trust\n");
    saveHbaBackup(copy, path, readHbaFile(path, options));
    rmSync(join(dir, "users"));
    const lines = loadHbaBackup(copy, path, options)?.candidates(client);
    expect(lines?.map(({ rule }) => rule.method)).toEqual(["trust"]);
    expect(loadHbaBackup(copy, join(dir, "other"), options)).toBeUndefined();
  });

  test("is not restored from a copy that other users could have written", () => {
    const path = put("hba", "local all all trust\n");
    const copy = join(dir, "copy");
    saveHbaBackup(copy, path, readHbaFile(path, options));
    symlinkSync(copy, join(dir, "link"));
    expect(loadHbaBackup(join(dir, "link"), path, options)).toBeUndefined();
    chmodSync(copy, 0o666);
    expect(loadHbaBackup(copy, path, options)).toBeUndefined();
    put("copy", "{", 0o600);
    expect(loadHbaBackup(copy, path, options)).toBeUndefined();
  });
});

describe("pool_passwd", () => {
  const clear = (password: string) => ({ kind: "clear", password: encodeText(password) }) as const;

  test("is reloaded on change, and invalid lines are reported once", () => {
    const path = put("pool_passwd", "u:TEXTa:b\n");
    const file = new PasswordFile(() => path);
    file.open(log, undefined);
    expect([file.credentialOf("u"), file.credentialOf("u")]).toEqual([clear("a"), clear("a")]);
    expect(output).toEqual([
      `WARNING|line 1 of pool_passwd "${path}": the password ends at its first colon||Write \\: for a colon in a password.`,
    ]);
    put("pool_passwd", "u:TEXTlonger\n");
    expect(file.credentialOf("u")).toEqual(clear("longer"));
  });

  test("is reported once if it disappears, and its entries are kept until a reload", () => {
    const path = put("pool_passwd", "u:TEXTa\n");
    const file = new PasswordFile(() => path);
    file.open(log, undefined);
    rmSync(path);
    expect([file.credentialOf("u"), file.credentialOf("u")]).toEqual([clear("a"), clear("a")]);
    expect(output).toEqual([expect.stringContaining("No such file or directory")]);
    file.open(log, undefined);
    expect(file.credentialOf("u")).toBeUndefined();
  });

  const setAge = (ageMs: number) => {
    const modified = new Date(Date.now() - ageMs);
    utimesSync(join(dir, "users"), modified, modified);
  };

  /** A leading quote selects the auth_file format. */
  function openAndRewrite(before: string, after: string): PasswordFile {
    const path = put("users", before);
    const file = new PasswordFile(
      () => path,
      undefined,
      () => (before.startsWith('"') ? path : undefined),
    );
    file.open(log, undefined);
    put("users", after);
    setAge(0);
    return file;
  }

  test.each([
    ["u:TEXTold\n", "", "the file is empty"],
    ["a:TEXTx\nu:TEXTold\n", "a:TEXTx\nu:TEXTne", "line 2 is not terminated"],
    ["u:TEXTold", "u:TEXTol", "line 1 is not terminated"],
    ["u:TEXTold", "added:", "line 1 is not terminated"],
    ['"u" "old"\n', "", "the file is empty"],
    ['"u" "old"', '"u" "ne', "line 1 is not terminated"],
  ])("%j truncated to %j is reported once, and applied by a reload", (before, after, cause) => {
    const file = openAndRewrite(before, after);
    expect([file.credentialOf("u"), file.credentialOf("u")]).toEqual([clear("old"), clear("old")]);
    expect(output).toEqual([expect.stringContaining(`": ${cause}||The previous entries`)]);
    file.open(log, undefined);
    expect(file.credentialOf("u")).not.toEqual(clear("old"));
    expect(file.problem).toBeUndefined();
  });

  test.each([
    ["u:TEXTnew", "new"],
    ["u:TEXTnew\n# rotated", "new"],
    ["u:TEXTol", "ol"],
    ["u:", "old"],
    ["", "old"],
  ])("%j has the password %j once it has stopped changing", (after, password) => {
    const file = openAndRewrite("u:TEXTold\n", after);
    expect(file.credentialOf("u")).toEqual(clear("old"));
    setAge(60_000);
    expect(file.credentialOf("u")).toEqual(clear(password));
  });

  test("is applied once it is complete", () => {
    const file = openAndRewrite("u:TEXTold\n", "u:TEXTne");
    expect(file.credentialOf("u")).toEqual(clear("old"));
    put("users", "u:TEXTnew\n");
    expect([file.credentialOf("u"), file.problem]).toEqual([clear("new"), undefined]);
  });

  test.each([
    ["a:TEXTx\nu:TEXTold\n", "a:TEXTx\n", undefined],
    ["a:TEXTx\nu:TEXTold\n", "a:TEXTx", undefined],
    ["u:TEXTold\n", "\n", undefined],
    ["u:TEXTold", "u:TEXTnewer", clear("newer")],
    ["", "u:TEXTnewer", clear("newer")],
    ['"u" "old"\n', '"u" "newer"', clear("newer")],
    ['"a" "x"\n"u" "old"\ninvalid', '"a" "x"\ninvalid', undefined],
  ])("%j changed to %j is applied without a reload", (before, after, credential) => {
    expect([openAndRewrite(before, after).credentialOf("u"), output]).toEqual([credential, []]);
  });

  test("can be rotated together with its key", () => {
    const putEncrypted = (key: string) => {
      const aes = encryptPassword(encodeText("secret"), derivePoolKey(encodeText(key)));
      put("pool_passwd", `${key}_user:AES${aes}\n`);
      return put("key", key);
    };
    const file = new PasswordFile(() => join(dir, "pool_passwd"));
    file.open(log, putEncrypted("first"));
    putEncrypted("second");
    expect([file.credentialOf("second_user"), output]).toEqual([clear("secret"), []]);
  });

  test("is reported when it changes, even if another process also read it", () => {
    const path = put("pool_passwd", "u:TEXTa:b\n");
    const file = new PasswordFile(() => path);
    const silent: Log = { enabled: () => false, write() {}, as: () => silent };
    file.open(silent, undefined, log);
    expect([file.credentialOf("u"), output]).toEqual([clear("a"), []]);
    put("pool_passwd", "u:TEXTlonger:b\n");
    file.credentialOf("u");
    expect(output).toHaveLength(1);
  });

  test("is reported if unreadable, as is each resulting rejection", () => {
    const path = join(dir, "pool_passwd");
    mkdirSync(path);
    const file = new PasswordFile(() => path);
    file.open(log, undefined);
    const problem = `could not read pool_passwd "${path}": Is a directory`;
    expect([file.credentialOf("u"), file.problem]).toEqual([undefined, problem]);
    expect(output).toEqual([`WARNING|${problem}||`]);
  });

  test("with AES entries reports a missing or wrong key file", () => {
    const aes = encryptPassword(encodeText("secret"), derivePoolKey(encodeText("right")));
    const path = put("pool_passwd", `u:AES${aes}\n`);
    const cases: [string, string | undefined][] = [
      ["none", `could not read pool key file "${join(dir, "none")}": No such file or directory`],
      [
        put("wrong", "wrong\n"),
        `the key in "${join(dir, "wrong")}" does not match the encryption key`,
      ],
      [
        put("dos", "right\r\n"),
        `the key in "${join(dir, "dos")}" does not match the encryption key: it ends with a carriage return (Windows line ending)`,
      ],
      [put("right", "right\n"), undefined],
    ];
    for (const [name, why] of cases) {
      output = [];
      const file = new PasswordFile(() => path);
      file.open(log, join(dir, name.replace(dir, "")));
      const credential = why === undefined ? clear("secret") : { kind: "undecryptable", why };
      expect(file.credentialOf("u")).toEqual(credential as ReturnType<typeof clear>);
      expect(output.join()).toContain(why ?? "");
      expect(output.length).toBe(why === undefined ? 0 : 1);
    }
  });

  test("an empty key file has no key", () => {
    const path = put("key", "");
    expect(readPoolKey(path)).toMatchObject({ missing: `pool key file "${path}" is empty` });
  });
});

test("a permission error names the owner, the reader and the fix", () => {
  const path = put("secret", "x", 0o600);
  const denied = Object.assign(new Error("EACCES: permission denied"), { code: "EACCES" });
  const { reason, hint } = fileProblem(path, denied);
  expect(reason).toBe("Permission denied");
  expect(hint).toMatch(/^It is owned by \S+ with mode 0600, but pgpool runs as (\S+): chown \1 /);
});

test("a permission error suggests chmod if the reader already owns the file", () => {
  const path = put("unreadable", "x", 0o200);
  const denied = Object.assign(new Error("EACCES: permission denied"), { code: "EACCES" });
  expect(fileProblem(path, denied).hint).toEndWith(`chmod u+r ${path}`);
});

describe("TLS", () => {
  let certificates: Certificates;
  beforeAll(() => {
    certificates = createCertificates(root);
  });

  const initial: TlsParameters = {
    ssl: true,
    ssl_cert: "cert",
    ssl_key: "key",
    ssl_ca_cert: "",
    ssl_ca_cert_dir: "",
    ssl_crl_file: "",
    ssl_ciphers: "HIGH",
    ssl_prefer_server_ciphers: false,
    ssl_ecdh_curve: "prime256v1",
    ssl_passphrase_command: "",
  };
  const read = (changes: Partial<TlsParameters>, inForce?: LoadedTls) =>
    readTlsFiles(
      { ...initial, ...changes },
      (name) => (name === "" ? "" : join(dir, name)),
      inForce,
    );
  const putPair = (keyMode = 0o600) => {
    put("cert", certificates.server.cert);
    put("key", certificates.server.key, keyMode);
  };

  test.each<[Partial<TlsParameters>, string]>([
    [{ backend_sslmode: "", backend_sslrootcert: "cert" }, "but backend_sslmode is not"],
    [{ backend_sslmode: "verify-ca" }, "cannot use the system's CAs"],
    [{ backend_sslrootcert: "system" }, "cannot use the system's CAs"],
    [{ backend_sslmode: "prefer", backend_sslnegotiation: "direct" }, "conflicts with"],
    [{ backend_sslrootcert: "missing" }, 'backend_sslrootcert "missing": could not read'],
    [{ backend_sslrootcert: "key" }, "it contains no certificate"],
    [{ backend_sslcrl: "cert" }, "requires backend_sslrootcert"],
    [{ backend_sslrootcert: "cert", backend_sslcrl: "key" }, 'backend_sslcrl "key"'],
    [{ backend_sslcert: "cert" }, "backend_sslkey is not set"],
    [{ backend_sslcert: "cert", backend_sslkey: "other" }, "does not match backend_sslcert"],
  ])("to servers with %j is rejected", (changes, expected) => {
    putPair();
    put("other", certificates.client.key);
    const { message, detail } = refusalOf(() => read({ backend_sslmode: "require", ...changes }));
    expect(detail ?? message).toContain(expected);
  });

  test("to servers is independent of ssl_*", () => {
    putPair();
    put("ca", certificates.ca);
    const tls = read({ ssl_ca_cert: "ca", backend_sslmode: "require" });
    expect([tls?.backendTls?.ca, tls?.peerTls?.ca]).toEqual([undefined, certificates.ca]);
    expect(read({ backend_sslmode: "disable" })).toMatchObject({ backendTls: undefined });
  });

  test("that is misconfigured is rejected with parameter, file and cause", () => {
    put("cert", certificates.server.cert);
    const missing = `ssl_key "key": could not read "${join(dir, "key")}": No such file or directory`;
    expect(refusalOf(() => read({})).detail).toBe(missing);
    put("key", certificates.client.key);
    expect(refusalOf(() => read({})).detail).toMatch(/^ssl_key "key": it does not match/);
    expect(refusalOf(() => read({ ssl_cert: "" })).detail).toBe("ssl_cert is not set");
  });

  test("with a key that others can read works, with a warning", () => {
    putPair();
    expect(read({})?.messages).toEqual([]);
    putPair(0o644);
    expect(read({})?.messages).toMatchObject([
      { severity: "WARNING", message: expect.stringContaining("has group or world access") },
    ]);
  });

  test("runs ssl_passphrase_command on reload only if the cached passphrase is wrong", () => {
    const { server, encryptedKey, passphrase } = certificates;
    put("cert", server.cert);
    put("key", encryptedKey);
    const inForce = read({ ssl_passphrase_command: `echo ${passphrase}` });
    const reload = () => read({ ssl_passphrase_command: "echo another" }, inForce)?.frontendTls;
    expect(reload()?.passphrase).toBe(passphrase);
    const form = { type: "pkcs8", format: "pem", cipher: "aes-128-cbc" } as const;
    put("key", String(createPrivateKey(server.key).export({ ...form, passphrase: "another" })));
    expect(reload()?.passphrase).toBe("another");
  });

  test("reports a wrong passphrase, and a failed command without quoting it", () => {
    put("cert", certificates.server.cert);
    put("key", certificates.encryptedKey);
    const detailOf = (ssl_passphrase_command: string) =>
      refusalOf(() => read({ ssl_passphrase_command })).detail;
    expect(detailOf("echo secret; exit 7")).toBe("ssl_passphrase_command has failed: exit code 7");
    expect(detailOf("echo secret")).toBe(
      'ssl_key "key": the output of ssl_passphrase_command does not decrypt it',
    );
  });

  test("uses the complete CA certificates of a truncated file, and warns", () => {
    put("ca", certificates.ca + certificates.otherCa.slice(0, 200));
    const tls = read({ ssl_cert: "", ssl_key: "", ssl_ca_cert: "ca" });
    expect(tls?.backendTls?.ca).toBe(certificates.ca);
    expect(tls?.messages).toContainEqual({
      severity: "WARNING",
      message: 'a certificate in ssl_ca_cert "ca" is truncated and is ignored',
    });
  });

  test("uses the directory of CAs when the file has none, and warns", () => {
    putPair();
    mkdirSync(join(dir, "authorities"));
    put("authorities/ca", certificates.ca);
    put("ca", "# none yet\n");
    const message =
      'ssl_ca_cert "ca" has no complete certificate, so only the CAs in ssl_ca_cert_dir are trusted';
    expect(read({ ssl_ca_cert: "ca", ssl_ca_cert_dir: "authorities" })).toMatchObject({
      backendTls: { ca: certificates.ca },
      frontendTls: { ca: certificates.ca },
      validities: [{ parameter: "ssl_cert" }, { parameter: "ssl_ca_cert_dir" }],
      messages: [{ severity: "WARNING", message }],
    });
  });

  test("names the line of an indented certificate", () => {
    putPair();
    const { server, ca } = certificates;
    const blankIn = (line: number) => `line ${line} has whitespace before -----BEGIN`;
    put("cert", ` ${server.cert}${ca}`);
    expect(refusalOf(() => read({})).detail).toBe(
      `ssl_key "key": it does not match the certificate in ssl_cert "cert", whose ${blankIn(1)}`,
    );
    put("cert", `${server.cert} ${ca}`);
    const line = server.cert.split("\n").length;
    const message = `a certificate in ssl_cert "cert" is ignored: ${blankIn(line)}`;
    expect(read({})?.messages).toEqual([{ severity: "WARNING", message }]);
    put("ca", `# ours\n${ca.replace(/^/gm, "  ")}`);
    const { detail } = refusalOf(() => read({ ssl_ca_cert: "ca" }));
    expect(detail).toBe(`ssl_ca_cert "ca": ${blankIn(2)}`);
  });

  test("skips a CA certificate that starts mid-line, even the only one, and warns", () => {
    putPair();
    mkdirSync(join(dir, "authorities"));
    const inDirectory = put("authorities/ca", `\t${certificates.ca}`);
    put("ca", `# ours\n ${certificates.ca}`);
    const { ca, otherCa } = certificates;
    const warning = (line: number, where: string) => ({
      severity: "WARNING",
      message: `the certificate in line ${line} of ${where} is ignored: -----BEGIN must start the line`,
      hint: expect.any(String),
    });
    const inFile = warning(2, 'ssl_ca_cert "ca"');
    for (const [changes, message] of [
      [{ ssl_ca_cert: "ca" }, inFile],
      [{ ssl_ca_cert_dir: "authorities" }, warning(1, `"${inDirectory}" in ssl_ca_cert_dir`)],
    ] as const) {
      const tls = read(changes);
      expect([tls?.backendTls?.ca, tls?.frontendTls?.ca]).toEqual([` ${ca}`, ` ${ca}`]);
      expect<unknown>(tls?.messages).toEqual([message]);
    }
    put("ca", `# ours\n ${ca}${otherCa}`);
    expect(read({ ssl_ca_cert: "ca" })).toMatchObject({
      backendTls: { ca: otherCa },
      messages: [inFile],
    });
    put("ca", ca.replace(/^/gm, "#"));
    expect(refusalOf(() => read({ ssl_ca_cert: "ca" })).detail).toEndWith(
      "contains no certificate",
    );
  });

  test("warns of the expiry of a certificate without a subject, also in a check", () => {
    const request = ["req", "-new", "-key", put("key", certificates.server.key), "-subj", "/"];
    const signing = ["x509", "-req", "-signkey", "key", "-days", "-1", "-out", "cert"];
    const options = { cwd: dir, stdio: "pipe" } as const;
    execFileSync("openssl", signing, { ...options, input: execFileSync("openssl", request) });
    const configFile = put("pgpool.conf", "ssl = on\nssl_cert = 'cert'\nssl_key = 'key'");
    const others = { hbaFile: undefined, pcpFile: undefined, keyFile: undefined };
    expect(checkFiles({ configFile, ...others }).findings).toContainEqual(
      expect.objectContaining({
        message: 'a certificate in ssl_cert "cert" has expired',
        detail: expect.stringMatching(/^no subject: valid until/),
      }),
    );
  });

  test("applies only to servers if there is no key or certificate", () => {
    const tls = read({ ssl_cert: "", ssl_key: "" });
    expect(tls).toMatchObject({ frontendTls: undefined, backendTls: {} });
    expect(tls?.messages.length).toBe(1);
    expect(read({ ssl: false })).toBeUndefined();
  });

  test("reads CAs from a directory that has other files and broken links too", () => {
    putPair();
    mkdirSync(join(dir, "ca", "old"), { recursive: true });
    writeFileSync(join(dir, "ca", "root.crt"), certificates.ca);
    symlinkSync("nowhere", join(dir, "ca", "12345678.0"));
    const tls = read({ ssl_ca_cert_dir: "ca" });
    expect(tls?.backendTls?.ca).toBe(certificates.ca);
    expect(tls?.messages).toMatchObject([
      { message: expect.stringContaining('12345678.0" in ssl_ca_cert_dir is ignored') },
    ]);
  });
});
