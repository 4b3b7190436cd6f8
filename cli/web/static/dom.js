// Builds and updates the page. Data only ever becomes text nodes and attribute values, never markup.

const SVG = "http://www.w3.org/2000/svg";
const HANDLERS = ["onclick", "onsubmit", "onchange"];
// Control characters and bidirectional overrides could make one text look like another.
const INVISIBLE = /[\0-\x08\x0b-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069]/g;

const escaped = (character) => "\\u" + character.charCodeAt(0).toString(16).padStart(4, "0");

function nodes(children) {
  return children
    .flat(Infinity)
    .filter((child) => child != null && child !== false && child !== "")
    .map((child) => (child instanceof Node ? child : new Text(String(child).replace(INVISIBLE, escaped))));
}

function build(create, selector, children) {
  const [tag, ...classes] = selector.split(".");
  const element = create(tag || "div");
  const { class: more, ...attributes } = children[0]?.constructor === Object ? children.shift() : {};
  if (more) classes.push(more);
  if (classes.length) element.setAttribute("class", classes.join(" "));
  for (const [name, value] of Object.entries(attributes)) {
    if (value == null || value === false) continue;
    if (HANDLERS.includes(name)) element[name] = value;
    else if (name === "style") element.style.cssText = value;
    else element.setAttribute(name, value === true ? "" : value);
  }
  element.append(...nodes(children));
  return element;
}

/** Create an HTML element: `h("a.button", {href}, "text")`. The attributes are optional. */
export const h = (selector, ...children) => build((tag) => document.createElement(tag), selector, children);

/** Create an SVG element, like `h`. */
export const svg = (selector, ...children) => build((tag) => document.createElementNS(SVG, tag), selector, children);

let lostFocus = null;

/** Patch the page. A control with `data-focus` that vanishes while its data loads gets the focus back when it returns. */
export function patchPage(root, ...children) {
  if (document.activeElement !== document.body) lostFocus = document.activeElement?.dataset.focus;
  patch(root, ...children);
  if (lostFocus && document.activeElement === document.body) {
    root.querySelector(`[data-focus="${CSS.escape(lostFocus)}"]`)?.focus({ preventScroll: true });
  }
  if (document.activeElement !== document.body) lostFocus = null;
}

const keyOf = (node) => node.dataset?.key;

/** Make an element's children equal to `children` while keeping focus, selection, typed text and scroll positions. */
function patch(parent, ...children) {
  const wanted = nodes(children);
  const keys = new Set(wanted.map(keyOf));
  const keyed = new Map();
  for (const child of [...parent.children].filter(keyOf)) {
    if (keys.has(keyOf(child))) keyed.set(keyOf(child), child);
    else child.remove();
  }
  let current = parent.firstChild;
  for (const next of wanted) {
    const key = keyOf(next);
    const old = key ? keyed.get(key) : current && !keyOf(current) ? current : null;
    keyed.delete(key);
    const kept = old?.nodeName === next.nodeName ? update(old, next) : next;
    if (old && old !== kept) {
      if (old === current) current = current.nextSibling;
      old.remove();
    }
    if (kept === current) current = current.nextSibling;
    else parent.insertBefore(kept, current);
  }
  while (current) {
    const extra = current;
    current = current.nextSibling;
    extra.remove();
  }
}

function update(old, next) {
  if (old instanceof Text) {
    if (old.data !== next.data) old.data = next.data;
    return old;
  }
  for (const name of HANDLERS) if (old[name] !== next[name]) old[name] = next[name];
  for (const name of new Set([...old.getAttributeNames(), ...next.getAttributeNames()])) {
    const value = next.getAttribute(name);
    if (name === "open" || value === old.getAttribute(name)) continue; // the visitor opens and closes <details>
    if (name === "style") old.style.cssText = next.style.cssText;
    else if (value === null) old.removeAttribute(name);
    else old.setAttribute(name, value);
    if (name === "value" && old instanceof HTMLInputElement) old.value = value ?? "";
    if (name === "checked" || name === "selected") old[name] = value !== null;
  }
  patch(old, [...next.childNodes]);
  return old;
}
