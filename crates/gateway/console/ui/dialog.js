// Forms in a modal dialog. Every change that the console makes goes through one.

import { withoutReordering } from "../format.js";
import { html, useEffect, useLayoutEffect, useMemo, useRef, useState } from "../preact.js";
import { cluster, refresh } from "../state/cluster.js";
import { ErrorBox, withCode } from "./parts.js";

/**
 * @typedef {object} Field
 * @property {string} name
 * @property {string} label
 * @property {string | number} [value] the initial value
 * @property {string} [type] of an input, or `textarea`
 * @property {number} [step] of an input; 1 gives a time its seconds
 * @property {number} [rows] of a text area
 * @property {[value: string, label: string][]} [options] makes it a select
 * @property {string[]} [suggestions]
 * @property {string} [hint]
 * @property {boolean} [required]
 * @property {boolean} [half] takes half of a row
 * @property {(values: Record<string, string>) => boolean} [when] hides the field while false
 */

/**
 * @typedef {object} Form
 * @property {string} title
 * @property {string} [text]
 * @property {Field[]} [fields]
 * @property {string} submit the button's label
 * @property {string} [dismiss] the label of the button that closes the form. Default: Cancel
 * @property {boolean} [isStoppable] `run` follows the task's signal. Other forms can't be closed while it runs
 * @property {boolean} [danger] the change can't be undone
 * @property {string} [confirm] a name that the user must type
 * @property {(values: Record<string, string>) => View} [warning] what the change would destroy
 * @property {boolean} [confirmsOnlyWarning] `confirm` applies only while there is a warning
 * @property {(values: Record<string, string>) => Promise<View>} [loss] a warning that needs a count from the broker.
 *   `confirm` applies only while there is one. It fails for invalid values
 * @property {(values: Record<string, string>) => Promise<View>} [check] a dry run, after which the form stays open
 * @property {string} [checkLabel] default: Check
 * @property {(error: Error) => string | undefined} [fieldOf] the name of the field beneath which an error is shown
 * @property {(values: Record<string, string>, task: Task) => Promise<View | void>} run its result stays on the screen
 */

/**
 * @typedef {object} Task
 * @property {(progress: View) => void} report
 * @property {AbortSignal} signal aborts when the dialog closes
 * @property {boolean} isConfirmed whether the user has typed the name
 * @property {string} requestId stays the same until a field changes, so the broker can recognise a second submission
 */

/** How long the fields must stay unchanged before a loss is counted. */
const TYPING_PAUSE_MS = 200;

/** @type {(form: Form | undefined) => void} */
let setForm = () => {};

/**
 * A button that opens a form. The form keeps the values that it had then.
 * @param {{form: () => Form, style?: string, children: View}} props
 */
export function Action({ form, style, children }) {
  return html`<button class=${style} onClick=${() => setForm(form())}>${children}</button>`;
}

/** Shows the open form. */
export function Dialogs() {
  const [form, set] = useState(/** @type {Form | undefined} */ (undefined));
  setForm = set;
  return form && html`<${Dialog} key=${form} form=${form} />`;
}

/** @param {{field: Field, value: string, error?: Error, onInput: (value: string) => void}} props */
function Input({ field, value, error, onInput }) {
  const { name, label, type = "text", step, rows = 3, options, suggestions, hint, required, half } = field;
  const handle = (/** @type {{currentTarget: HTMLInputElement}} */ event) => onInput(event.currentTarget.value);
  const shared = { name, required, value, onInput: handle, spellcheck: false, "aria-invalid": error && "true" };
  // Browsers ignore `off` for passwords, and would fill in the saved API key.
  const autocomplete = type === "password" ? "new-password" : "off";
  let control = html`<input type=${type} step=${step} autocomplete=${autocomplete}
    list=${suggestions && `${name}-list`} ...${shared} />`;
  if (type === "textarea") control = html`<textarea rows=${rows} ...${shared} />`;
  if (options)
    control = html`<select ...${shared}>${options.map(([it, text]) =>
      html`<option value=${it}>${text}</option>`)}</select>`;
  return html`
    <label class=${half ? "half" : ""}>
      <span>${label}</span>${control}
      ${error && html`<small class="urgent" role="alert">${error.message}</small>`}
      ${hint && html`<small class="quiet">${withCode(hint)}</small>`}
      ${suggestions &&
        html`<datalist id="${name}-list">${suggestions.map((it) => html`<option value=${it} />`)}</datalist>`}
    </label>`;
}

/**
 * Counts a form's loss after each change of a field and each refresh of the cluster, and on demand. A busy backlog is 0
 * now and then, so a warning stays until a field changes.
 * @param {Form} form
 * @param {Record<string, string>} values
 * @returns {[warning: View, recount: () => Promise<View>]}
 */
function useLoss(form, values) {
  const inputs = (form.fields ?? []).map((it) => values[it.name]);
  const last = useMemo(() => /** @type {{warning?: View, isCounting?: boolean}} */ ({}), inputs);
  const [, redraw] = useState({});
  const recount = async () => {
    last.isCounting = true;
    try {
      last.warning = (await form.loss?.(values)) || last.warning;
    } finally {
      last.isCounting = false;
    }
    redraw({});
    return last.warning;
  };
  useEffect(() => {
    if (!form.loss || last.isCounting) return undefined;
    // Submitting the form reports invalid values.
    const timer = setTimeout(() => recount().catch(() => {}), TYPING_PAUSE_MS);
    return () => clearTimeout(timer);
  }, [last, cluster.updatedAt]);
  return [last.warning, recount];
}

/** @param {{form: Form}} props */
function Dialog({ form }) {
  const dialog = useRef(/** @type {HTMLDialogElement | null} */ (null));
  const abort = useMemo(() => new AbortController(), []);
  const { fields = [], confirm = "" } = form;
  const [values, setValues] = useState(() =>
    Object.fromEntries(fields.map((it) => [it.name, String(it.value ?? it.options?.[0][0] ?? "")])),
  );
  const [state, setState] = useState(
    /** @type {{isBusy?: boolean, isRunning?: boolean, isDone?: boolean, output?: View, error?: unknown}} */ ({}),
  );
  useLayoutEffect(() => dialog.current?.showModal(), []);
  useLayoutEffect(() => state.isDone && dialog.current?.querySelector("button")?.focus(), [state.isDone]);
  const close = () => dialog.current?.close();
  useLayoutEffect(() => {
    addEventListener("hashchange", close);
    return () => removeEventListener("hashchange", close);
  }, []);
  const onClose = () => {
    abort.abort();
    setForm(undefined);
  };
  const [loss, recount] = useLoss(form, values);
  const warning = form.warning?.(values) || loss;
  const asksName = Boolean(confirm && (warning || !(form.confirmsOnlyWarning || form.loss)));
  const isConfirmed = Boolean(confirm) && withoutReordering(values.confirm ?? "") === withoutReordering(confirm);
  const maySubmit = isConfirmed || !asksName;
  // `crypto.randomUUID` would need HTTPS.
  const requestId = useMemo(
    () => crypto.getRandomValues(new Uint32Array(4)).join("-"),
    fields.map((it) => values[it.name]),
  );
  const onSubmit = async (/** @type {Event} */ event) => {
    event.preventDefault();
    if (state.isBusy || !maySubmit) return;
    setState({ isBusy: true });
    try {
      // Messages may have arrived since the last count.
      if (form.loss && !isConfirmed && (await recount())) return setState({});
      if (abort.signal.aborted) return;
      setState({ isBusy: true, isRunning: true });
      const output = await form.run(values, {
        report: (progress) => setState({ isBusy: true, isRunning: true, output: progress }),
        signal: abort.signal,
        isConfirmed,
        requestId,
      });
      refresh();
      if (output) setState({ isDone: true, output });
      else close();
    } catch (error) {
      setState(({ output }) => ({ output, error }));
    }
  };
  const latest = useRef(values);
  latest.current = values;
  const onCheck = async () => {
    if (state.isBusy || !dialog.current?.querySelector("form")?.reportValidity()) return;
    setState({ isBusy: true });
    try {
      const output = await form.check?.(values);
      setState(latest.current === values ? { output } : {});
    } catch (error) {
      setState({ error });
    }
  };
  // The result of a check is about the earlier values.
  useLayoutEffect(() => form.check && setState((it) => ({ ...it, output: undefined })), [values]);
  const shown = fields.filter((it) => it.when?.(values) ?? true);
  const wrong = shown.find((it) => state.error instanceof Error && it.name === form.fieldOf?.(state.error));
  // In a long form, the wrong field or the result may be off the screen.
  useLayoutEffect(() => {
    /** @type {HTMLElement | null | undefined} */ (dialog.current?.querySelector("[aria-invalid]"))?.focus();
    if (!wrong && !state.isBusy && (state.error || state.output))
      dialog.current?.querySelector("footer")?.scrollIntoView({ block: "nearest" });
  }, [state.error, state.output]);
  const input = (/** @type {Field} */ it) => html`
    <${Input} key=${it.name} field=${it} value=${values[it.name] ?? ""} error=${it === wrong ? state.error : undefined}
      onInput=${(/** @type {string} */ value) => setValues((all) => ({ ...all, [it.name]: value }))} />`;
  const isLocked = Boolean(state.isRunning && !form.isStoppable);
  return html`
    <dialog ref=${dialog} onClose=${onClose} closedby=${isLocked ? "none" : "closerequest"}
      aria-labelledby="dialog-title">
      <form onSubmit=${onSubmit}>
        <h2 id="dialog-title">${form.title}</h2>
        ${
          !state.isDone &&
          html`
          ${form.text && html`<p>${withCode(form.text)}</p>`}
          <div class="fields">${shown.map(input)}</div>
          ${warning && html`<div class="notice warn" role="status">${warning}</div>`}
          ${asksName && input({ name: "confirm", label: `Type ${confirm} to confirm` })}`
        }
        <div role="status">${state.output}</div>
        <${ErrorBox} error=${!wrong && state.error} />
        <footer>
          <button type="button" onClick=${close} disabled=${isLocked}>
            ${state.isDone ? "Close" : (form.dismiss ?? "Cancel")}</button>
          ${!state.isDone && form.check &&
            html`<button type="button" onClick=${onCheck}>${form.checkLabel ?? "Check"}</button>`}
          ${
            !state.isDone &&
            html`
            <button class="primary ${(form.danger || warning) && "danger"}" disabled=${!maySubmit}
              aria-busy=${state.isBusy}>${form.submit}</button>`
          }
        </footer>
      </form>
    </dialog>`;
}
