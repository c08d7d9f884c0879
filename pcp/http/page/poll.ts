/** Periodic requests, and the banner that reports their failure. */

import { byId } from "./dom.ts";
import { untilReleased } from "./press.ts";

/** The last error of each poller that is failing. */
const failures = new Map<unknown, string>();

/** Polls while the page is visible. Returns a function that polls at once. */
export function poll<T>(
  periodMs: number,
  load: () => Promise<T>,
  render: (data: T) => void,
): () => void {
  let timer: ReturnType<typeof setTimeout> | undefined;
  let latest = 0;

  async function run(): Promise<void> {
    clearTimeout(timer);
    if (document.hidden) return;
    const request = ++latest;
    const [result] = await Promise.allSettled([load()]);
    await untilReleased();
    // The search text or sort order may have changed since.
    if (request !== latest) return;
    timer = setTimeout(refresh, periodMs);
    if (result.status === "fulfilled") {
      failures.delete(load);
      render(result.value);
    } else {
      const { reason } = result;
      failures.set(load, reason instanceof Error ? reason.message : String(reason));
    }
    renderBanner();
  }

  const refresh = () => void run();
  document.addEventListener("visibilitychange", refresh);
  refresh();
  return refresh;
}

function renderBanner(): void {
  const [reason] = failures.values();
  const banner = byId("error");
  const text = reason === undefined ? "" : `${reason} The figures below are out of date.`;
  document.body.classList.toggle("stale", reason !== undefined);
  banner.hidden = reason === undefined;
  if (banner.textContent !== text) banner.textContent = text;
}
