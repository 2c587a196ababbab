"""What a newcomer meets after `mqlite demo`."""

from playwright.sync_api import expect

from mqlite.cli import demo

BROKEN_WORDS = """() => [...document.querySelectorAll("td :is(a, b, bdi, small):not(.mono *, code *)")]
    .flatMap((element) => [...element.childNodes].filter((node) => node.data))
    .flatMap((node) => [...node.data.matchAll(/[a-z]+/gi)].filter(({0: word, index}) => {
        const range = new Range();
        range.setStart(node, index);
        range.setEnd(node, index + word.length);
        return new Set([...range.getClientRects()].map(({top}) => top)).size > 1;
    }).map(([word]) => word))"""


def test_the_demo_is_readable_also_on_a_phone(tab, mq):
    demo.fill(mq, rounds=6, pass_time=lambda: None)
    tab.go("#/tasks")
    expect(tab.page.locator("main h2").first).to_have_text("Jobs by state")
    tab.go("#/")
    for text in ("failed attempts", "in a wait with a timeout"):
        tab.see(text)
    tab.page.set_viewport_size({"width": 360, "height": 800})
    for page in ("Jobs", "Tasks", "Failures", "Schedules", "Limits", "Queues"):
        tab.click(page)
        expect(tab.page.get_by_role("heading", level=1)).to_have_text(page)
        expect(tab.page.locator("tbody tr").first).to_be_visible()
        assert tab.page.evaluate(BROKEN_WORDS) == [], page
    tab.check_looks()


def test_a_body_that_is_not_json_can_be_sent_as_text(tab, mq):
    mq.create_queue("orders")
    tab.go("#/queues/orders")
    tab.click("Send")
    tab.fill("Body", "hello")
    tab.answer("Send")
    tab.see("This is not valid JSON")
    tab.answer("Send as text")
    tab.see("Sent as message 1")
    assert [(each.text, each.content_type) for each in mq.peek("orders")] == [
        ("hello", "text/plain")
    ]
