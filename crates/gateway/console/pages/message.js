// A message with its trace.

import { path, request } from "../api/client.js";
import { NONE, count, time } from "../format.js";
import { Payload } from "../messages/payload.js";
import { html, useRef } from "../preact.js";
import { href } from "../router.js";
import { can } from "../state/caller.js";
import { cluster } from "../state/cluster.js";
import { Action } from "../ui/dialog.js";
import { Card, ErrorBox, Facts, Header, Loading, badge, code, link } from "../ui/parts.js";
import { usePolled } from "../ui/polling.js";
import { cancelMessage, mayCancel } from "./subscription-messages.js";
import { deleteMessage } from "./topic-forms.js";
import { isStore } from "./topics.js";

/** The states of a trace in which a message can be cancelled. */
const CANCELLABLE = ["waiting", "delayed", "retrying"];

/** @param {{events: {kind: string, time?: string, detail: string}[]}} props the oldest event first */
export function Timeline({ events }) {
  return html`
    <ol class="timeline">
      ${events.map(
        (it) => html`
        <li><strong>${it.kind.replaceAll("_", " ")}</strong> ${it.detail}${it.time &&
          html`<div class="quiet">${time(it.time, true)}</div>`}</li>`,
      )}
    </ol>`;
}

/** @param {Json} copy a message that was made of the traced one */
function copy({ kind, topic, message_id: id }) {
  const label = { route: "Routed to", dead_letter: "Dead letter in" }[String(kind)] ?? "Led to a message in";
  return html`<div class="copy">${label} ${link("topics", topic)}: ${id ? link("messages", id) : "not found"}</div>`;
}

/** @param {{id: string, trace: Json}} props */
function Trace({ id, trace }) {
  const subscription = (/** @type {Json} */ it) => html`
    <div key=${it.subscription} class="trace">
      <h3>${link("subscriptions", it.subscription)}${badge(it.state.replaceAll("_", " "), it.state === "retrying"
        ? "warn" : "")}
        ${CANCELLABLE.includes(it.state) && mayCancel(it.subscription) &&
          html`<${Action} style="small danger" form=${() => cancelMessage(it.subscription, id)}>Cancel<//>`}</h3>
      <div class="quiet">${it.detail}</div>
      <${Timeline} events=${it.events} />
      ${it.copies.map(copy)}
      ${it.omitted_copies > 0 && html`<div class="quiet">and ${count(it.omitted_copies)} more</div>`}
    </div>`;
  return html`
    <${Card} title="Trace">
      <div class="trace"><${Timeline} events=${trace.events} /></div>
      ${trace.subscriptions.map(subscription)}
      ${trace.unsearched_entries > 0 && html`<p class="notice warn">Events may be missing. Search longer with <code>
        quorate trace ${id} --search 25s</code>.</p>`}
    <//>`;
}

/** @param {{message: Json}} props */
function Content({ message }) {
  const rows = [
    ["Topic", link("topics", message.topic)],
    ["Position", `partition ${message.partition}, offset ${count(message.offset)}`],
    ["Published", time(message.publish_time, true)],
    Boolean(message.publisher_id) && ["Publisher", code(message.publisher_id)],
    ["Ordering key", message.ordering_key || NONE],
    ["Priority", message.priority],
    Boolean(message.deliver_at) && ["Delivered from", time(message.deliver_at)],
    Boolean(message.expire_at) && ["Expires", time(message.expire_at)],
  ];
  const attributes = Object.entries(message.attributes).map(([key, value]) => [key, code(value)]);
  return html`
    <${Card}><${Payload} message=${message} /><//>
    <${Card} title="Properties"><${Facts} rows=${rows} /><//>
    ${attributes.length > 0 && html`<${Card} title="Attributes"><${Facts} rows=${attributes} /><//>`}`;
}

/** @param {{name: string}} props */
export function MessagePage({ name: id }) {
  // A message never changes, so it is fetched once.
  const fetched = useRef(/** @type {Json | undefined} */ (undefined));
  const { data: message, error } = usePolled(async () => {
    fetched.current ??= (await request(path`messages/${id}`)).message;
    return fetched.current;
  });
  const trace = usePolled(() => request(path`messages/${id}:trace`));
  const topic = message?.topic ?? trace.data?.topic;
  const known = cluster.topics.get(topic);
  // A store refuses it, because it would uncover an older value.
  const mayDelete = can("topics.erase", topic) && !(known && isStore(known));
  return html`
    <${Header} title="Message ${id}" parent=${topic && [topic, href("topics", topic)]}>
      ${message && mayDelete &&
        html`<${Action} style="danger" form=${() => deleteMessage(message)}>Delete<//>`}
    <//>
    <${ErrorBox} error=${error ?? trace.error} />
    <div class="columns">
      <div class="stack">${message ? html`<${Content} message=${message} />` : !error && html`<${Loading} />`}</div>
      ${trace.data && html`<${Trace} id=${id} trace=${trace.data} />`}
    </div>`;
}
