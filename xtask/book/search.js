// Ranks recipes first in the search. mdBook has no setting that weights a chapter.
(() => {
    const WEIGHTS = [
        ["recipes/", 2],
        ["start/", 1.3],
        ["concepts/", 1.3],
        ["attributes/", 1.3],
        ["benchmarks.", 0.6],
        ["upgrading.", 0.4],
        ["files/", 0.2],
    ];

    function weighted(hit) {
        const url = window.search.doc_urls[hit.ref];
        const [, weight] = WEIGHTS.find(([prefix]) => url.startsWith(prefix)) ?? ["", 1];
        return hit.score * weight;
    }

    const search = elasticlunr.Index.prototype.search;
    elasticlunr.Index.prototype.search = function (query, options) {
        return search.call(this, query, options).sort((a, b) => weighted(b) - weighted(a));
    };
})();

// mdBook splits words only at spaces and hyphens, so a search for `InDoubt` would miss
// `LockError::InDoubt`. This indexes the same sections again, split at all punctuation.
elasticlunr.tokenizer.setSeperator(/\W+/);
elasticlunr.Index.load = (saved) => {
    const index = elasticlunr();
    saved.fields.forEach((field) => index.addField(field));
    Object.values(saved.documentStore.docs).forEach((section) => index.addDoc(section));
    return index;
};
