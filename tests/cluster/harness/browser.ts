/** Controls Debian's headless Chromium through the DevTools protocol. */
import { writeFileSync } from "node:fs";
import { eventually, findProgram, freePort, type Scope } from "./machine.ts";

export const browserProgram = (): string | undefined => findProgram("chromium");

type TestResponse = {
  readonly id?: number;
  readonly method?: string;
  readonly params?: { readonly [name: string]: unknown };
  readonly result?: { readonly [name: string]: unknown };
  readonly error?: { readonly message: string };
};

export class Browser {
  readonly #socket: WebSocket;
  readonly #waiting = new Map<number, (response: TestResponse) => void>();
  /** The errors of the page. */
  readonly complaints: string[] = [];
  #last = 0;

  private constructor(socket: WebSocket) {
    this.#socket = socket;
    socket.addEventListener("message", ({ data }) => {
      const response = JSON.parse(String(data)) as TestResponse;
      if (response.id !== undefined) this.#waiting.get(response.id)?.(response);
      const isComplaint =
        response.method === "Runtime.exceptionThrown" || response.method === "Log.entryAdded";
      if (isComplaint) this.complaints.push(JSON.stringify(response.params));
    });
  }

  /** Opens a page and waits until it is loaded. */
  static async open(scope: Scope, url: string): Promise<Browser> {
    const program = browserProgram();
    if (program === undefined) throw new Error("chromium is not installed");
    const port = await freePort();
    const dir = scope.makeDir("browser");
    scope.start({
      name: "Chromium",
      argv: [
        ...([program, "--headless=new", "--disable-gpu", "--disable-quic"] as const),
        ...(process.getuid?.() === 0 ? ["--no-sandbox"] : []), // root needs this option
        ...["--disable-dev-shm-usage", "--no-first-run", "--disable-background-networking"],
        ...[`--user-data-dir=${dir}/profile`, `--remote-debugging-port=${port}`, "about:blank"],
      ],
      logPath: `${dir}/log`,
    });
    type Target = { readonly type: string; readonly webSocketDebuggerUrl: string };
    const found = await eventually(
      async () => (await (await fetch(`http://127.0.0.1:${port}/json`)).json()) as Target[],
      (targets) => targets.some(({ type }) => type === "page"),
      { deadlineMs: 30_000, what: "a page of Chromium" },
    );
    const page = found.find(({ type }) => type === "page");
    const socket = new WebSocket(page?.webSocketDebuggerUrl ?? "");
    await new Promise((resolve, reject) => {
      socket.addEventListener("open", resolve);
      socket.addEventListener("error", reject);
    });
    const browser = new Browser(socket);
    for (const domain of ["Page", "Runtime", "Log"]) await browser.send(`${domain}.enable`);
    await browser.send("Page.navigate", { url });
    await browser.until("document.readyState === 'complete' && location.href !== 'about:blank'");
    return browser;
  }

  async send(
    method: string,
    params: { readonly [name: string]: unknown } = {},
  ): Promise<{ readonly [name: string]: unknown }> {
    const id = ++this.#last;
    const response = await new Promise<TestResponse>((resolve) => {
      this.#waiting.set(id, resolve);
      this.#socket.send(JSON.stringify({ id, method, params }));
    });
    this.#waiting.delete(id);
    if (response.error !== undefined) throw new Error(`${method}: ${response.error.message}`);
    return response.result ?? {};
  }

  /** The value of an expression in the page. */
  async value(expression: string): Promise<unknown> {
    const options = { expression, returnByValue: true, awaitPromise: true };
    const { result, exceptionDetails } = await this.send("Runtime.evaluate", options);
    if (exceptionDetails !== undefined) throw new Error(JSON.stringify(exceptionDetails));
    return (result as { readonly value?: unknown }).value;
  }

  /** Waits until an expression is true. */
  async until(expression: string, deadlineMs = 20_000): Promise<void> {
    await eventually(
      () => this.value(expression),
      (value) => value === true,
      { deadlineMs, what: expression },
    );
  }

  /** The visible text of an element. */
  text(selector: string): Promise<unknown> {
    return this.value(`document.querySelector(${JSON.stringify(selector)})?.textContent ?? ""`);
  }

  /** Waits until the first element that matches contains the text. */
  async untilText(selector: string, text: string, deadlineMs = 20_000): Promise<void> {
    await eventually(
      () => this.text(selector),
      (found) => String(found).includes(text),
      { deadlineMs, what: `"${text}" in ${selector}` },
    );
  }

  /** Waits until the page has rendered an element again. */
  async untilReplaced(selector: string): Promise<void> {
    await this.value(
      `void (window.rendered = document.querySelector(${JSON.stringify(selector)}))`,
    );
    await this.until("!window.rendered.isConnected");
  }

  /** Clicks with the mouse, once there is a match with this text. `whileDown` runs before the release. */
  async click(selector: string, text = "", whileDown?: () => Promise<unknown>): Promise<void> {
    const center = `(() => {
      const element = [...document.querySelectorAll(${JSON.stringify(selector)})]
        .find((each) => each.textContent.includes(${JSON.stringify(text)}));
      if (element === undefined) return undefined;
      window.isOnTarget = false;
      element.addEventListener("pointerdown", () => { window.isOnTarget = true; });
      element.scrollIntoView({ block: "center" });
      const { x, y, width, height } = element.getBoundingClientRect();
      return { x: x + width / 2, y: y + height / 2 };
    })()`;
    const mouse = (type: string, point: object) =>
      this.send("Input.dispatchMouseEvent", { type, button: "left", clickCount: 1, ...point });
    const press = async () => {
      const point = (await this.value(center)) as object | undefined;
      if (point === undefined) return undefined;
      await mouse("mousePressed", point);
      if (await this.value("window.isOnTarget")) return point;
      // A refresh has moved or replaced the element. Releasing elsewhere clicks nothing.
      await mouse("mouseReleased", { x: 0, y: 0 });
      return undefined;
    };
    const what = `${selector} ${text}`;
    const point = await eventually(press, Boolean, { deadlineMs: 20_000, what });
    await whileDown?.();
    await mouse("mouseReleased", point ?? {});
  }

  /** Presses a key, such as `Enter`, where the focus is. */
  async press(key: string): Promise<void> {
    const isText = key.length === 1 || key === "Enter";
    const text = key === "Enter" ? "\r" : key;
    const code = key === "Enter" ? 13 : key === "Tab" ? 9 : key === "Escape" ? 27 : undefined;
    const event = { key, ...(code !== undefined && { windowsVirtualKeyCode: code }) };
    await this.send("Input.dispatchKeyEvent", {
      type: "keyDown",
      ...event,
      ...(isText && { text }),
    });
    await this.send("Input.dispatchKeyEvent", { type: "keyUp", ...event });
  }

  async look(width: number, height: number, scheme: "light" | "dark"): Promise<void> {
    const mobile = width < 600;
    const size = { width, height, deviceScaleFactor: 1, mobile };
    await this.send("Emulation.setDeviceMetricsOverride", size);
    const features = [{ name: "prefers-color-scheme", value: scheme }];
    await this.send("Emulation.setEmulatedMedia", { features });
  }

  /** Writes a PNG. */
  async screenshot(path: string): Promise<void> {
    const { data } = await this.send("Page.captureScreenshot", { captureBeyondViewport: true });
    writeFileSync(path, Buffer.from(String(data), "base64"));
  }

  close(): void {
    this.#socket.close();
  }
}
