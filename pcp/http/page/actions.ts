/** The page's requests to pgpool, and the dialog that confirms each action. */

import type {
  ActionInput,
  ActionName,
  Blocks,
  History,
  Overview,
  Sessions,
  StatementSort,
  Statements,
} from "../schema.ts";
import { byId, type Child, h } from "./dom.ts";
import { duration } from "./units.ts";

export const fetchOverview = (): Promise<Overview> => get("overview") as Promise<Overview>;
export const fetchSessions = (search: string): Promise<Sessions> =>
  get(`sessions?${new URLSearchParams({ search })}`) as Promise<Sessions>;
export const fetchBlocks = (): Promise<Blocks> => get("blocked_statements") as Promise<Blocks>;
export const fetchHistory = (): Promise<History> => get("history") as Promise<History>;
export const fetchStatements = (sort: StatementSort, limit: number): Promise<Statements> =>
  get(`statements?sort=${sort}&limit=${limit}`) as Promise<Statements>;

const TIMEOUT_SECONDS = 10;

const get = (path: string): Promise<unknown> =>
  request(path, { signal: AbortSignal.timeout(1000 * TIMEOUT_SECONDS) });

async function request(path: string, init: RequestInit): Promise<unknown> {
  try {
    return await read(await fetch(`${location.origin}/api/${path}`, init));
  } catch (error) {
    if (init.signal?.reason?.name === "TimeoutError")
      throw new Error(`pgpool did not respond within ${TIMEOUT_SECONDS} seconds.`);
    // Browsers report every network failure as a TypeError without a cause.
    if (error instanceof TypeError)
      throw new Error("Cannot connect to pgpool. It has stopped, or the network is down.");
    throw error;
  }
}

/** Resolves to the warnings of the action. */
async function post(
  action: ActionName,
  input: unknown,
  signal: AbortSignal | null = null,
): Promise<readonly string[]> {
  const headers = { "content-type": "application/json" };
  const init = { method: "POST", headers, body: JSON.stringify(input), signal };
  const document = await request(action, init);
  return (document as { readonly warnings?: readonly string[] }).warnings ?? [];
}

const messageOf = (error: unknown): string =>
  error instanceof Error ? error.message : String(error);

async function read(response: Response): Promise<unknown> {
  const isJson = response.headers.get("content-type")?.startsWith("application/json") === true;
  if (!isJson) {
    const hint = response.status === 403 ? " Reload the page to log in." : "";
    throw new Error(`Request failed: ${(await response.text()).trim()}.${hint}`);
  }
  const document: unknown = await response.json();
  if (response.ok) return document;
  const { error } = document as {
    readonly error: { readonly message: string; readonly detail: string | null };
  };
  throw new Refusal(error.message, error.detail);
}

class Refusal extends Error {
  readonly reason: string;
  readonly canBeForced: boolean;

  constructor(reason: string, detail: string | null) {
    super(detail === null ? reason : `${reason}: ${detail}`);
    this.reason = reason;
    // pgpool names the option only where it would help.
    this.canBeForced = detail?.includes("--force") === true;
  }
}

export type Confirmation<N extends ActionName = ActionName> = {
  readonly title: string;
  /** Describes the effect of the action. */
  readonly text: string;
  /** A consequence that the operator may not expect. */
  readonly warning?: string;
  /** Shown below the text. `input` is read on confirmation, so it may depend on them. */
  readonly fields?: readonly HTMLElement[];
  readonly verb: string;
  readonly action: N;
  readonly input: ActionInput<N>;
  /** Sent when the dialog opens. The action can be confirmed only if this succeeds. */
  readonly dryRunInput?: ActionInput<N>;
  /** The label of a checkbox that must be selected before the action can be confirmed. */
  readonly acknowledgment?: string;
  /** A second dialog, offered after a refusal that force would override. */
  readonly forced?: Confirmation;
};

const dialog = byId("dialog") as HTMLDialogElement;

/** Shows the dialog. `onDone` is called after the action, as the state may have changed. */
export function confirmAction<N extends ActionName>(
  confirmation: Confirmation<N>,
  onDone: () => void,
): void {
  const status = h("p", { role: "status" });
  const warningList = h("ul", { class: "warnings", "aria-label": "warnings" });
  const bar = h("progress", { max: "1", "aria-label": "progress" });
  bar.hidden = true;
  const closeNote = h(
    "p",
    { class: "note", hidden: true },
    "Closing this dialog does not stop the action.",
  );
  const cancelButton = h("button", { type: "button", click: () => dialog.close() }, "Cancel");
  const confirmButton = h("button", { type: "button", class: "main" }, confirmation.verb);
  confirmButton.addEventListener("click", () => void execute());
  const forceButton = h("button", { type: "button", class: "danger" }, "Force…");
  const buttons = h("div", { class: "bar" }, cancelButton, confirmButton);
  showDialog(
    confirmation.title,
    h("p", {}, confirmation.text),
    ...(confirmation.fields ?? []),
    warningList,
    acknowledgmentField(confirmation, confirmButton),
    status,
    bar,
    closeNote,
    buttons,
  );
  cancelButton.focus();
  if (confirmation.warning !== undefined) showWarnings([confirmation.warning]);
  if (confirmation.dryRunInput !== undefined) void dryRun();

  function showWarnings(warnings: readonly string[]): void {
    warningList.replaceChildren(...warnings.map((warning) => h("li", {}, warning)));
  }

  function showError(error: unknown): void {
    status.replaceChildren(h("span", { class: "alert" }, messageOf(error)));
    const { forced } = confirmation;
    if (forced === undefined || !(error instanceof Refusal) || !error.canBeForced) return;
    forceButton.onclick = () => confirmAction({ ...forced, warning: error.reason }, onDone);
    buttons.prepend(forceButton);
  }

  async function dryRun(): Promise<void> {
    confirmButton.disabled = true;
    status.textContent = "Checking…";
    try {
      const warnings = await post(confirmation.action, confirmation.dryRunInput);
      showWarnings(warnings);
      status.textContent =
        warnings.length === 0 ? "The dry run found no problems." : "Review the warnings first.";
      confirmButton.disabled = false;
    } catch (error) {
      showError(error);
    }
  }

  async function execute(): Promise<void> {
    confirmButton.disabled = true;
    forceButton.remove();
    for (const input of dialog.querySelectorAll<HTMLInputElement>(".acknowledgment input"))
      input.disabled = true;
    const startedAt = Date.now();
    let isDone = false;
    const updateProgress = async () => {
      const progress = await progressOf(confirmation);
      if (isDone) return;
      const time = duration(Date.now() - startedAt);
      status.textContent = `${progress?.step ?? "Running"} for ${time}…`;
      bar.hidden = typeof progress?.share !== "number";
      bar.value = progress?.share ?? 0;
    };
    void updateProgress();
    const timer = setInterval(() => void updateProgress(), 1000);
    // Closing the request cancels a pending PAUSE. Other actions cannot be canceled.
    const closed = new AbortController();
    if (confirmation.action === "pause")
      dialog.addEventListener("close", () => closed.abort(), { once: true });
    else {
      cancelButton.textContent = "Close";
      closeNote.hidden = false;
    }
    try {
      showWarnings(await post(confirmation.action, confirmation.input, closed.signal));
      status.textContent = "Done.";
      cancelButton.textContent = "Close";
      cancelButton.focus();
    } catch (error) {
      showError(error);
      confirmButton.disabled = false;
    } finally {
      isDone = true;
      bar.hidden = true;
      closeNote.hidden = true;
      clearInterval(timer);
      onDone();
    }
  }
}

function acknowledgmentField(
  { acknowledgment }: Confirmation,
  confirmButton: HTMLButtonElement,
): HTMLElement | undefined {
  if (acknowledgment === undefined) return undefined;
  const change = () => {
    confirmButton.disabled = !checkbox.checked;
  };
  const checkbox = h("input", { type: "checkbox", change });
  change();
  return h("p", { class: "acknowledgment" }, h("label", {}, checkbox, ` ${acknowledgment}`));
}

/** The progress of a recovery; null for other actions, or when it is unknown. */
async function progressOf({ action, input }: Confirmation): Promise<Overview["recovery"]> {
  if (action !== "recovery_node") return null;
  const { node_id: recovered } = input as { readonly node_id: number };
  try {
    const { recovery } = await fetchOverview();
    return recovery?.node_id === recovered ? recovery : null;
  } catch {
    return null; // the request of the action reports the error
  }
}

type Details = readonly (readonly [name: string, value: Child])[];

export const detailList = (details: Details): HTMLElement =>
  h("dl", {}, ...details.flatMap(([name, value]) => [h("dt", {}, name), h("dd", {}, value)]));

export function showDetails(
  title: string,
  details: Details,
  buttons: readonly HTMLElement[] = [],
): void {
  const close = h("button", { type: "button", click: () => dialog.close() }, "Close");
  showDialog(title, detailList(details), h("div", { class: "bar" }, ...buttons, close));
  close.focus();
}

/** Fills the dialog and opens it. */
function showDialog(title: string, ...children: readonly (Node | undefined)[]): void {
  dialog.replaceChildren(
    h("h2", { id: "dialog-title" }, title),
    ...children.filter((child) => child !== undefined),
  );
  if (!dialog.open) dialog.showModal();
}
