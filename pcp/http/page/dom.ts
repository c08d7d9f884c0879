/** Creates DOM elements. Strings are never interpreted as HTML. */

export type Child = Node | string | undefined;
type Attributes = {
  readonly [name: string]: string | number | boolean | undefined | ((event: Event) => void);
};

export const h = <K extends keyof HTMLElementTagNameMap>(
  name: K,
  attributes: Attributes = {},
  ...children: readonly Child[]
): HTMLElementTagNameMap[K] => populate(document.createElement(name), attributes, children);

export const svg = <K extends keyof SVGElementTagNameMap>(
  name: K,
  attributes: Attributes = {},
  ...children: readonly Child[]
): SVGElementTagNameMap[K] =>
  populate(document.createElementNS("http://www.w3.org/2000/svg", name), attributes, children);

function populate<E extends Element>(
  element: E,
  attributes: Attributes,
  children: readonly Child[],
): E {
  for (const [name, value] of Object.entries(attributes)) {
    if (typeof value === "function") element.addEventListener(name, value);
    else if (value === true) element.setAttribute(name, "");
    else if (value !== undefined && value !== false) element.setAttribute(name, String(value));
  }
  element.append(...children.filter((child) => child !== undefined));
  return element;
}

export function byId(id: string): HTMLElement {
  const found = document.getElementById(id);
  if (found === null) throw new Error(`the page has no #${id}`);
  return found;
}

/** Replaces all children, and restores the focus by `data-key`. */
export function replaceContent(container: Element, ...children: readonly Child[]): void {
  const focused = container.contains(document.activeElement) ? document.activeElement : null;
  const key = focused?.getAttribute("data-key");
  container.replaceChildren(...children.filter((child) => child !== undefined));
  if (key === null || key === undefined) return;
  for (const element of container.querySelectorAll("[data-key]")) {
    if (element.getAttribute("data-key") !== key) continue;
    (element as HTMLElement | SVGElement).focus({ preventScroll: true });
    return;
  }
}
