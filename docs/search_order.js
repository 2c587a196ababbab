// Orders the results of the site's search. Without it, Sphinx lists each method whose name has the
// word before the guide that explains the feature. `conf.py` defines GUIDES.

const stems = (text) => {
  const stemmer = new Stemmer();
  return splitQuery(text.toLowerCase()).map((word) => stemmer.stemWord(word));
};

const hasAllWordsOfQuery = (title) => {
  const query = new URLSearchParams(window.location.search).get("q") ?? "";
  return stems(query).every((word) => stems(title).includes(word));
};

var Scorer = {
  // Sphinx needs its default weights from any scorer. A method with the exact name gets 16.
  objNameMatch: 11,
  objPartialMatch: 6,
  objPrio: { 0: 15, 1: 5, 2: -5 },
  objPrioDefault: 0,
  title: 15,
  partialTitle: 7,
  term: 5,
  partialTerm: 2,

  score([page, title, _anchor, _description, score, _file, kind]) {
    const position = GUIDES.indexOf(page);
    if (position < 0) return score;
    // Of two guides that match equally, the earlier one in the navigation comes first.
    const ranked = score - position / GUIDES.length;
    if (kind === "text" && hasAllWordsOfQuery(title)) return ranked + 40; // the page's title
    if (kind === "title") return ranked + 20; // the heading of a section
    return ranked + (score >= Scorer.title ? 5 : 1);
  },
};
