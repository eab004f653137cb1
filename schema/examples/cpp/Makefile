# Builds the example with the Debian packages capnproto, libcapnp-dev and pkg-config (0.9 or newer).
#
#   make            build/example
#   make check SERVERS=HOST:PORT,…
#
# Everything that is made is in BUILD. make allows no space in BUILD or SCHEMA.

BUILD    ?= build
SCHEMA   ?= ../..
CXX      ?= c++
CXXFLAGS ?= -O1 -g
WARNINGS := -Wall -Wextra -Wno-unused-parameter
LIBS     := capnp-rpc capnp kj-tls kj-async kj

NAMES     := common client peer
GENERATED := $(NAMES:%=$(BUILD)/%.capnp.h)
OBJECTS   := $(NAMES:%=$(BUILD)/%.capnp.o) $(BUILD)/credentials.o $(BUILD)/narad.o $(BUILD)/example.o

all: $(BUILD)/example

check: $(BUILD)/example
	$(BUILD)/example $(SERVERS)

# The interface files name no C++ namespace, because that needs a file of libcapnp-dev, which not
# everybody has. The copies that are compiled here get one.
$(BUILD)/%.capnp: $(SCHEMA)/%.capnp
	@mkdir -p $(BUILD)
	{ cat $<; echo 'using Cxx = import "/capnp/c++.capnp"; $$Cxx.namespace("narad::schema");'; } >$@

$(BUILD)/generated: $(NAMES:%=$(BUILD)/%.capnp)
	cd $(BUILD) && PWD="$$(pwd)" capnp compile -oc++ $(NAMES:%=%.capnp)
	@touch $@

$(GENERATED) $(NAMES:%=$(BUILD)/%.capnp.c++): $(BUILD)/generated ;

$(BUILD)/%.capnp.o: $(BUILD)/%.capnp.c++
	$(CXX) -std=c++17 $(CXXFLAGS) $(shell pkg-config --cflags $(LIBS)) -I$(BUILD) -c -o $@ $<

$(BUILD)/%.o: %.cc narad.h credentials.h Makefile $(BUILD)/generated
	$(CXX) -std=c++17 $(CXXFLAGS) $(WARNINGS) $(shell pkg-config --cflags $(LIBS)) -I$(BUILD) -c -o $@ $<

$(BUILD)/example: $(OBJECTS)
	$(CXX) $(CXXFLAGS) -o $@ $^ $(shell pkg-config --libs $(LIBS))

clean:
	rm -rf -- $(BUILD)

.PHONY: all check clean
.SECONDARY:
