"""The calls that report on a cluster without changing it: summaries, the history, and the trial of a route."""

from waiting import fails, publish, until

from quorate import Client, v1
from quorate._message import duration


def test_the_summaries_of_subscriptions_are_listed_in_pages(client: Client, jobs: None) -> None:
    for name in ("auditors", "billing"):
        client.subscriptions.create(name, "jobs")
    request = v1.ListSubscriptionSummariesRequest(page_size=2)
    first = client.call(request, v1.ListSubscriptionSummariesResponse)
    request.page_token = first.next_page_token
    second = client.call(request, v1.ListSubscriptionSummariesResponse)
    pages = [[it.name for it in page.subscriptions] for page in (first, second)]
    assert (pages, second.next_page_token) == ([["auditors", "billing"], ["workers"]], "")


def test_the_history_goes_back_only_as_far_as_its_period(client: Client) -> None:
    def count_points(seconds: float) -> int:
        request = v1.GetHistoryRequest(period=duration(seconds))
        return len(client.call(request, v1.GetHistoryResponse).points)

    # A node adds a point every 5 seconds. The shared node is old enough unless this test runs alone.
    until(lambda: count_points(3_600) >= 3)
    until(lambda: count_points(5) in (1, 2))
    for seconds in (0.999, 3_600.001):
        with fails("INVALID_ARGUMENT") as raised:
            count_points(seconds)
        assert raised.value.metadata["field"] == "period"


def test_a_route_is_tried_on_the_last_messages(client: Client, jobs: None) -> None:
    client.topics.create("results")
    publish(client, 5)
    route = v1.Route(to=[v1.RouteDestination(topic="results")])
    tried = client.call(v1.TestRouteRequest(topic="jobs", route=route, last=2), v1.TestRouteResponse)
    assert (tried.tested, sorted(it.message.offset for it in tried.samples)) == (2, [3, 4])
