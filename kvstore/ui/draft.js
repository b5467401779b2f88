// What the user has typed and not saved. Whatever would take it off the page asks first.
import { confirmed } from "./dom.js";

let form = null;

// The draft lasts for as long as `edited` is on the page.
export const holdDraft = (edited) => (form = edited);

export const hasDraft = () => form?.isConnected ?? false;

export async function mayDiscardDraft() {
  return !hasDraft() || confirmed("Discard your changes?", "What you have typed is not saved.", "Discard", "Keep editing");
}

addEventListener("beforeunload", (event) => hasDraft() && event.preventDefault());
