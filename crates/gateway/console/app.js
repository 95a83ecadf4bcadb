// The console of a Quorate cluster. It uses only the public HTTP API of the node that served it.
//
// - `api`: requests, and procedures that take several
// - `state`: the polled state of the cluster, its history, and findings
// - `messages`: searching and showing messages
// - `ui`: components that know no particular page
// - `pages`: one file per page, and the forms that change its resources

import { time } from "./format.js";
import { AccessPage } from "./pages/access.js";
import { AuditPage } from "./pages/audit.js";
import { DeadLetterTopicsPage, DeadLettersPage } from "./pages/dead-letters.js";
import { FlowPage } from "./pages/flow.js";
import { GroupPage, GroupsPage } from "./pages/groups.js";
import { MessagePage } from "./pages/message.js";
import { NodePage, NodesPage } from "./pages/nodes.js";
import { OverviewPage } from "./pages/overview.js";
import { SagaPage } from "./pages/saga.js";
import { SagasPage } from "./pages/sagas.js";
import { SchedulePage } from "./pages/schedule.js";
import { SchedulesPage } from "./pages/schedules.js";
import { SchemaPage, SchemasPage } from "./pages/schemas.js";
import { SignInPage } from "./pages/sign-in.js";
import { SubscriptionPage } from "./pages/subscription.js";
import { SubscriptionsPage } from "./pages/subscriptions.js";
import { TopicPage } from "./pages/topic.js";
import { TopicsPage } from "./pages/topics.js";
import { TransactionsPage } from "./pages/transactions.js";
import { html, render, useErrorBoundary, useLayoutEffect, useRef } from "./preact.js";
import { address } from "./router.js";
import { cluster, startPolling } from "./state/cluster.js";
import { Dialogs } from "./ui/dialog.js";
import { ErrorBox, Header, Loading } from "./ui/parts.js";
import { keepScrollPositions } from "./ui/scroll.js";
import { Sidebar } from "./ui/sidebar.js";

/** The pages of each section, by the number of names that follow it in the path. A further part selects a tab. */
const PAGES = new Map(
  Object.entries({
    "": [OverviewPage],
    topics: [TopicsPage, TopicPage],
    subscriptions: [SubscriptionsPage, SubscriptionPage],
    groups: [GroupsPage, GroupPage],
    schedules: [SchedulesPage, SchedulePage],
    schemas: [SchemasPage, SchemaPage],
    messages: [UnknownPage, MessagePage],
    flow: [FlowPage],
    "dead-letters": [DeadLetterTopicsPage, DeadLettersPage],
    sagas: [SagasPage, SagasPage, SagaPage],
    transactions: [TransactionsPage],
    nodes: [NodesPage, NodePage],
    access: [AccessPage],
    audit: [AuditPage],
  }),
);

function UnknownPage() {
  return html`<${Header} title="Page not found" about="The console has no page at this address." />`;
}

/**
 * Shows an error in a page instead of leaving the console blank.
 * @param {{children: View}} props
 */
function Boundary({ children }) {
  const [error] = useErrorBoundary();
  return error ? html`<${ErrorBox} error=${error} />` : children;
}

function App() {
  const main = useRef(/** @type {HTMLElement | null} */ (null));
  const [section, ...rest] = address().path;
  const pages = PAGES.get(section) ?? [UnknownPage];
  const names = rest.filter(Boolean).slice(0, pages.length - 1);
  const key = [section, ...names].join("/");
  const wantsSignIn = cluster.needsSignIn || section === "sign-in";
  useLayoutEffect(() => {
    scrollTo(0, 0);
    main.current?.focus({ preventScroll: true });
  }, [key]);
  if (wantsSignIn) return html`<${SignInPage} />`;
  return html`
    <${Sidebar} />
    <main ref=${main} tabindex="-1">
      ${Boolean(cluster.error) && html`<${Outage} />`}
      ${
        cluster.isLoaded
          ? html`<${Boundary} key=${key}>
            <${pages[names.length]} name=${names[0]} id=${names[1]} tab=${rest[names.length]} /><//>`
          : !cluster.error && html`<${Loading} />`
      }
    </main>
    <${Dialogs} />`;
}

/** Why the last refresh failed. Its style hides the errors of the page below, which have the same cause. */
function Outage() {
  return html`
    <div class="outage">
      <${ErrorBox} error=${cluster.error}>
        ${cluster.updatedAt > 0 && html`<p>
          This page shows the state of ${time(cluster.updatedAt)}. Every node serves the console: ${otherNodes()}</p>`}
      <//>
    </div>`;
}

/** Links to the same page on the other nodes. */
function otherNodes() {
  /** @type {Json[]} */
  const others = cluster.map?.nodes.filter((/** @type {Json} */ it) => it.node_id !== cluster.map?.node_id);
  return others.map(
    (it) => html`<a href="${location.protocol}//${it.address}/${location.hash}">node ${it.node_id}</a>${" "}`,
  );
}

const draw = () => render(html`<${App} />`, /** @type {HTMLElement} */ (document.getElementById("app")));
keepScrollPositions();
addEventListener("hashchange", draw);
addEventListener("themechange", draw);
draw();
startPolling(draw);
