// Elements. Text goes in as text, never as markup: there is no other way in this page.

export function el(name, attributes = {}, ...children) {
  const node = document.createElement(name);
  for (const [key, value] of Object.entries(attributes)) {
    if (value === undefined || value === null || value === false) continue;
    if (key.startsWith("on")) node.addEventListener(key.slice(2), value);
    else if (key === "class") node.className = value;
    else if (key === "value" || key === "checked" || key === "disabled" || key === "selected") node[key] = value;
    else node.setAttribute(key, value === true ? "" : value);
  }
  node.append(...children.flat().filter((child) => child !== null && child !== undefined && child !== false));
  return node;
}

let ids = 0;

export const newId = (stem) => `${stem}-${++ids}`;

// A labelled control.
export function field(label, control, hint) {
  control.id ||= newId("field");
  const description = hint && el("span", { class: "hint", id: newId("hint") }, hint);
  if (description) control.setAttribute("aria-describedby", description.id);
  return el("div", { class: "field" }, el("label", { for: control.id }, label), control, description);
}

export function choice(options, value, attributes = {}) {
  return el(
    "select",
    attributes,
    options.map(([each, label]) => el("option", { value: each, selected: each === value }, label)),
  );
}

// A table whose rows become cards where there is little room.
export function table(caption, heads, rows, attributes = {}) {
  return el(
    "div",
    { class: "scroll", tabindex: "0", role: "region", "aria-label": caption },
    el(
      "table",
      attributes,
      el("caption", { class: "unseen" }, caption),
      el("thead", {}, el("tr", {}, heads.map((head) => el("th", { scope: "col" }, head)))),
      el("tbody", {}, rows.map((cells) => tableRow(heads, cells))),
    ),
  );
}

export function tableRow(heads, cells) {
  return el("tr", {}, cells.map((cell, at) => el("td", { "data-label": heads[at], class: cell === "–" && "blank" }, cell)));
}

// Makes `children` the content of `parent`, but keeps the nodes that are unchanged, and with them focus and selection.
// A node that is kept keeps its old listeners.
export function update(parent, ...children) {
  const wanted = [...el("div", {}, ...children).childNodes];
  for (const extra of [...parent.childNodes].slice(wanted.length)) extra.remove();
  wanted.forEach((node, at) => {
    const current = parent.childNodes[at];
    if (!current) parent.append(node);
    else if (!current.cloneNode().isEqualNode(node.cloneNode())) current.replaceWith(node);
    else if (!current.isEqualNode(node)) update(current, ...node.childNodes);
  });
}

// `kind`: "good", "open", "bad", or "" for neutral.
export const tag = (kind, text) => el("span", { class: `tag ${kind}` }, text);

// A table cell with a quieter second line.
export const stacked = (first, second) => el("div", {}, el("div", {}, first), second && el("div", { class: "soft" }, second));

// A list of [name, value] pairs.
export function facts(pairs) {
  return el("dl", { class: "facts" }, pairs.map(([name, value]) => el("div", {}, el("dt", {}, name), el("dd", {}, value))));
}

// Asks for confirmation; a promise of true or false.
export function confirmed(question, detail, action, refusal = "Cancel") {
  return new Promise((resolve) => {
    const head = newId("question");
    const dialog = el(
      "dialog",
      { "aria-labelledby": head, onclose: () => (dialog.remove(), resolve(dialog.returnValue === "yes")) },
      el("h2", { id: head }, question),
      el("p", {}, detail),
      el(
        "div",
        { class: "actions" },
        el("button", { type: "button", onclick: () => dialog.close("no") }, refusal),
        el("button", { type: "button", class: "danger", onclick: () => dialog.close("yes") }, action),
      ),
    );
    document.body.append(dialog);
    dialog.showModal();
  });
}
