// The keys as a tree of folders at `/` and `:`, loaded level by level and page by page: only what is shown is requested.
// A folder is skipped by continuing after its last key, so that its size does not matter.
import { folded, prefixEnd } from "./bytes.js";
import { countOf, page } from "./kv.js";

const PAGE = 300;
const ROUND_ITEMS_MIN = 100;
const ROUNDS_MAX = 60;
const COUNTS_AT_ONCE = 2;

// A segment ends with a separator. Leading separators belong to it, as in Django's ":1:".
const SEGMENT = /^[/:]*[^/:]+[/:]/;

// The prefix of the subfolder of `folder` that holds `key`; null if the key is in `folder` itself.
function subfolderOf(folder, key) {
  const segment = SEGMENT.exec(key.slice(folder.base));
  return segment && key.slice(0, folder.base + segment[0].length);
}

// The Redis database whose keys begin with exactly `prefix`; null for any other prefix.
export const databaseOf = (prefix) => /^__db([1-9]|1[0-5])__:$/.exec(prefix)?.[1] ?? null;

export class Folder {
  constructor(prefix, depth) {
    this.prefix = prefix;
    // Names are shown from behind the last separator: a prefix may end within one.
    this.base = Math.max(prefix.lastIndexOf("/"), prefix.lastIndexOf(":")) + 1;
    this.depth = depth;
    this.open = false;
    this.items = [];
    this.next = prefix;
    this.done = false;
    this.loading = null;
    this.error = null;
    this.count = null;
  }
}

// With `text`, a list without folders: of the keys that contain it.
export class Tree {
  constructor(prefix, level, changed, text = "") {
    this.text = folded(text);
    this.level = level;
    this.changed = changed;
    this.aborting = new AbortController();
    this.root = new Folder(prefix, -1);
    this.root.open = true;
    this.rows = [];
    this.counting = [];
    this.countingNow = 0;
  }

  close() {
    this.aborting.abort();
  }

  matches(key) {
    return folded(key).includes(this.text);
  }

  // The folders in view whose last load has failed.
  get failed() {
    return this.rows.filter(({ item, folder }) => item === null && folder.error).map(({ folder }) => folder);
  }

  toggle(folder, open = !folder.open) {
    folder.open = open;
    if (open && folder.items.length === 0 && !folder.done) this.more(folder);
    this.flatten();
  }

  // Opens the folders that `key` is in, and loads them as far as the key, for as long as it is `wanted()`. Returns the
  // row of the key, or -1.
  async reveal(key, wanted) {
    if (!key.startsWith(this.root.prefix) || !this.matches(key)) return -1;

    let folder = this.root;
    while (folder) {
      const inner = this.text ? null : subfolderOf(folder, key);
      while (!folder.done && folder.next <= (inner ?? key)) {
        await this.more(folder);
        if (folder.error || !wanted()) return -1;
      }
      folder = inner && folder.items.find((each) => each.prefix === inner);
      if (folder) this.toggle(folder, true);
    }
    return this.rows.findIndex(({ item }) => item?.key === key);
  }

  // Applies this page's own write to the loaded items, so that open folders and the scroll position stay.
  apply(key, exists) {
    if (key.startsWith(this.root.prefix)) this.applyIn(this.root, key, exists);
    this.flatten();
  }

  applyIn(folder, key, exists) {
    const inner = this.text ? null : subfolderOf(folder, key);
    const name = inner ?? key;
    const { items } = folder;
    const nameOf = (item) => item.prefix ?? item.key;
    const following = items.findIndex((item) => nameOf(item) >= name);
    const at = following < 0 ? items.length : following;
    const item = at < items.length && nameOf(items[at]) === name ? items[at] : null;
    if (item instanceof Folder) this.applyIn(item, key, exists);
    if (!exists) {
      if (item && (!inner || (item.done && item.items.length === 0))) items.splice(at, 1);
    } else if (!item && (folder.done || name < folder.next) && this.matches(key)) {
      items.splice(at, 0, inner ? new Folder(name, folder.depth + 1) : { key, type: "string" });
    }
    this.counting.push(folder);
    this.countNext();
  }

  // Loads the next items of a folder.
  more(folder) {
    if (!folder.done) folder.loading ??= this.load(folder).finally(() => ((folder.loading = null), this.flatten()));
    return folder.loading;
  }

  async load(folder) {
    this.flatten();
    try {
      let added = 0;
      for (let round = 0; round < ROUNDS_MAX && added < ROUND_ITEMS_MIN && !folder.done; round++) {
        added += await this.page(folder);
        folder.error = null;
      }
    } catch (error) {
      if (error.name !== "AbortError") folder.error = error;
    }
  }

  async page(folder) {
    const { prefix, items } = folder;
    const first = folder.next === prefix;
    const result = await page(prefix, {
      start: folder.next,
      level: this.level,
      limit: PAGE,
      signal: this.aborting.signal,
    });
    if (first) folder.count = result.count;
    const before = items.length;
    if (this.text) {
      items.push(...result.records.filter((record) => this.matches(record.key)));
      folder.done = !result.more;
      if (!folder.done) folder.next = `${result.records.at(-1).key}\0`;
      return items.length - before;
    }
    for (const record of result.records) {
      const inner = subfolderOf(folder, record.key);
      if (!inner) items.push(record);
      else if (items[items.length - 1]?.prefix !== inner) items.push(new Folder(inner, folder.depth + 1));
    }
    const last = items[items.length - 1];
    if (!result.more || last === undefined) folder.done = true;
    else {
      folder.next = last instanceof Folder ? prefixEnd(last.prefix) : `${last.key}\0`;
      if (folder.next === "") folder.done = true;
    }
    return items.length - before;
  }

  // What is to be shown: {item, depth, folder} in order; `more` where something is still to be loaded.
  flatten() {
    const rows = [];
    const walk = (folder) => {
      for (const item of folder.items) {
        rows.push({ item, folder, depth: folder.depth + 1 });
        if (item instanceof Folder && item.open) walk(item);
      }
      if (folder.loading || folder.error || !folder.done) rows.push({ item: null, folder, depth: folder.depth + 1 });
    };
    walk(this.root);
    this.rows = rows;
    this.changed();
  }

  // How many keys a folder has, requested when it becomes visible.
  wantCount(folder) {
    if (folder.count !== null || folder.counted) return;
    folder.counted = true;
    this.counting.push(folder);
    this.countNext();
  }

  async countNext() {
    while (this.countingNow < COUNTS_AT_ONCE && this.counting.length > 0) {
      const folder = this.counting.pop();
      this.countingNow++;
      countOf(folder.prefix, { level: this.level, signal: this.aborting.signal })
        .then((count) => {
          folder.count = count;
          this.changed();
        })
        .catch(() => {
          // Only a number beside a name: it is left out.
        })
        .finally(() => {
          this.countingNow--;
          this.countNext();
        });
    }
  }
}
